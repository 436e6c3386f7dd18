"""The programs under `services` in the cluster file. yrnode knows only their command line and one check."""

from __future__ import annotations

from yrnode.model.cause import Cause
from yrnode.model.layout import SERVICE
from yrnode.programs.base.exit_causes import create_exit_cause, list_messages
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.command import service_spec


def _explain_exit(ended: UnexpectedExit) -> Cause:
    messages = list_messages(ended.lines)
    return create_exit_cause(ended.status, ended.was_ready, messages[-1] if messages else "", ended.spec.name)


PROGRAM = Program(kind=SERVICE, build_specs=service_spec.build_specs, explain_exit=_explain_exit)
