"""The router in front of the ranks: vllm-router, the sample proxy of vllm-ascend, or a custom command."""

from __future__ import annotations

from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.router import router_spec


def _build_specs(host: Host) -> list[ComponentSpec]:
    return [router_spec.build_spec(host)] if host.cluster.router and host.cluster.router.node == host.node else []


def _explain_exit(ended: UnexpectedExit) -> Cause:
    return router_spec.explain_exit(ended.status, ended.was_ready, ended.lines)


PROGRAM = Program(kind="router", build_specs=_build_specs, explain_exit=_explain_exit)
