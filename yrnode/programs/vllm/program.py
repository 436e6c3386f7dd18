"""vLLM: one `vllm serve` for each data-parallel rank."""

from __future__ import annotations

from yrnode.process.cleanup.inventory import find_shared_logs
from yrnode.programs.base.program import Program
from yrnode.programs.datasystem.worker_logs import list_client_logs
from yrnode.programs.vllm.checks.descriptions import CHECKS
from yrnode.programs.vllm.lifecycle.hooks import RankHooks
from yrnode.programs.vllm.preflight import host_checks
from yrnode.programs.vllm.preflight.pool_files import list_pool_hosts
from yrnode.programs.vllm.rank_rollout import ROLLOUT
from yrnode.programs.vllm.spec import rank_spec
from yrnode.programs.vllm.spec.misplaced_variables import describe_ignored_variables

PROGRAM = Program(
    kind="rank",
    build_specs=rank_spec.build_rank_specs,
    rollout=ROLLOUT,
    explain_exit=rank_spec.explain_exit,
    checks=CHECKS,
    has_inner_ports=lambda *_: True,
    list_external_hosts=list_pool_hosts,
    list_client_logs=list_client_logs,
    list_executables=host_checks.list_executables,
    list_host_checks=host_checks.list_checks,
    describe_ignored_variables=describe_ignored_variables,
    find_leftovers=lambda _: find_shared_logs("ascend/log", "every process that uses an NPU"),
    create_hooks=RankHooks,
    collect_facts=host_checks.collect_facts,
)
