"""vLLM: one `vllm serve` for each data-parallel rank."""

from __future__ import annotations

from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.vllm.spec import rank_spec


def _build_specs(host: Host) -> list[ComponentSpec]:
    return rank_spec.build_rank_specs(host)


def _explain_exit(ended: UnexpectedExit) -> Cause:
    return rank_spec.explain_exit(ended.status, ended.was_ready, ended.lines, ended.spec.name)


PROGRAM = Program(kind="rank", build_specs=_build_specs, explain_exit=_explain_exit)
