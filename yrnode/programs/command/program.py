"""The programs under `services` in the cluster file. yrnode knows only their command line and one check."""

from __future__ import annotations

from yrnode.checks.check_context import Check, CheckContext
from yrnode.checks.http import HttpCheck
from yrnode.model.layout import SERVICE
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.exit_causes import explain_by_last_message
from yrnode.programs.base.process_check import PROCESS
from yrnode.programs.base.program import CheckDescription, Program
from yrnode.programs.command import service_spec
from yrnode.programs.command.tcp_check import TcpCheck


def _create_health_check(spec: CheckSpec, context: CheckContext) -> Check:
    return TcpCheck(spec, context) if spec.params["url"].startswith("tcp:") else HttpCheck(spec, context)


CHECKS = (
    PROCESS,
    CheckDescription(
        name="health",
        create=_create_health_check,
        passes_if="with `check`: its port accepts a connection, or its URL responds",
    ),
)
PROGRAM = Program(
    kind=SERVICE,
    build_specs=service_spec.build_specs,
    explain_exit=explain_by_last_message,
    checks=CHECKS,
)
