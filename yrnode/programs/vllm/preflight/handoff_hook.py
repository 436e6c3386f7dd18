"""Check before weights load that the installed vLLM has the private names which the relay's handoff uses.

The source is searched, because an engine is needed to run the hook. The check `handoff` does that at each start.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.base.spec.python_programs import find_python_command
from yrnode.programs.vllm.spec.vllm_python import FAKE_MODULE, group_by_installation

NAME = "handoff"
QUERY = Query(Path(__file__).with_name("packages_query.py"), "list_missing_names")
HANDOFF_NAMES = {
    "entrypoints/**/*.py": ["engine_client"],
    "v1/engine/**/*.py": [
        "engine_core", "add_request_async", "output_processor", "process_outputs", "request_states",
        "make_request_output", "prompt_token_ids", "new_token_ids", "kv_transfer_params", "parent_req",
    ],
    "sampling_params.py": ["extra_args", "_eos_token_id", "stop_token_ids", "structured_outputs"],
}  # fmt: skip
"""The names that `injected/middleware/` needs for each request, by the files of vLLM that have them."""
RELEASE_NAMES = {
    "v1/**/*.py": [
        "EngineCore", "_call_utility_async", "core_engines", "finished_recving_kv_req_ids", "WAITING_FOR_REMOTE_KVS",
    ],
}  # fmt: skip
"""The same for the release of blocks that decode does not fetch."""
_USE_PROXY = "set router.kind: ascend-proxy with its script, or install an older vLLM"
_COST = "so the blocks of cancelled requests wait for the connector's timeout"


def check_handoff_hook(context: PreflightContext) -> list[Finding]:
    ranks = [rank for rank in context.select_specs("rank") if rank.hands_off]
    batches = group_by_installation(rank for rank in ranks if FAKE_MODULE not in rank.program)
    return list(dict.fromkeys(_check_installation(batch[0]) for batch in batches))


def _check_installation(rank: ComponentSpec) -> Finding:
    python = find_python_command(rank.program, rank.env)
    try:
        missing = run_query(QUERY, python, rank, names=HANDOFF_NAMES | RELEASE_NAMES) if python else None
    except NoResult as e:
        return Finding.warning(NAME, str(e), "the source of vLLM", "see bin.vllm, and run it yourself")
    if missing:
        return _describe_missing(missing)
    if missing is None:
        return Finding.not_applicable(NAME, "the source of vLLM was not found; each start tests the handoff")
    return Finding.ok(NAME, "vLLM has the names that the relay's hook uses")


def _describe_missing(missing: Collection[str]) -> Finding:
    problem = f"the installed vLLM is missing {', '.join(missing)}"
    if any(name in missing for names in HANDOFF_NAMES.values() for name in names):
        return Finding.blocker(NAME, f"{problem}, so the relay cannot connect prefill and decode", "", _USE_PROXY)
    return Finding.warning(NAME, f"{problem}, {_COST}", advice="upgrade yrnode, or install an older vLLM")
