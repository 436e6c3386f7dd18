"""The worker of the openYuanrong datasystem, which is the external KV cache."""

from __future__ import annotations

from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.datasystem import worker_spec


def _build_specs(host: Host) -> list[ComponentSpec]:
    return [worker_spec.build_spec(host)] if host.cluster.datasystem.enabled else []


def _explain_exit(ended: UnexpectedExit) -> Cause:
    return worker_spec.explain_exit(
        ended.status, ended.was_ready, ended.lines, ended.spec.working_dir / "datasystem/logs", ended.pid
    )


PROGRAM = Program(kind="worker", build_specs=_build_specs, explain_exit=_explain_exit)
