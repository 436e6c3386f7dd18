"""vLLM: one `vllm serve` for each data-parallel rank."""

from __future__ import annotations

from yrnode.programs.base.program import Program
from yrnode.programs.datasystem.worker_logs import list_client_logs
from yrnode.programs.vllm.checks.descriptions import CHECKS
from yrnode.programs.vllm.rollout import ROLLOUT
from yrnode.programs.vllm.spec import rank_spec

PROGRAM = Program(
    kind="rank",
    build_specs=rank_spec.build_rank_specs,
    rollout=ROLLOUT,
    explain_exit=rank_spec.explain_exit,
    checks=CHECKS,
    list_client_logs=list_client_logs,
)
