"""Load the library with which the datasystem's client copies blocks to and from an NPU.

It binds internal functions of CANN, and a rank loads it only at its first copy. A failure is only a warning, because
a rank has loaded more of CANN by then than this check.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.base.spec.python_programs import find_python_command
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.spec.cache_use import uses_datasystem
from yrnode.programs.vllm.spec.vllm_python import FAKE_MODULE, find_module, group_by_installation

NAME = "datasystem's device plug-in"
LIBRARY = "libacl_plugin.so"
QUERY = Query(Path(__file__).with_name("packages_query.py"), "load_sdk_library")
_ADVICE = "add CANN's set_env.sh to env_from, or use a datasystem that is built for this CANN"


def check_device_plugin(context: PreflightContext) -> list[Finding]:
    ranks = [s for s in context.select_specs("rank") if uses_datasystem(s.argv) and find_module(s) != FAKE_MODULE]
    return list(dict.fromkeys(_check_rank(context, batch[0]) for batch in group_by_installation(ranks)))


def _check_rank(context: PreflightContext, rank: ComponentSpec) -> Finding:
    python = find_python_command(rank.program, rank.env)
    if not python:
        return Finding.not_applicable(NAME, "the Python of bin.vllm is not known")
    query = replace(QUERY, must_avoid_npus=context.is_trial or context.node_running)
    try:
        error = run_query(query, python, rank, name=LIBRARY)
    except NoResult as e:
        return _report_failure(context, f"loading the datasystem's {LIBRARY} gave no result: {e}").as_unchecked()
    if error is None:
        return Finding.not_applicable(NAME, "the ranks' Python cannot import the SDK")
    if error:
        message = f"the datasystem's {LIBRARY} does not load, so the cache probably gets no blocks: {error}"
        return _report_failure(context, message, _ADVICE)
    return Finding.ok(NAME, f"{LIBRARY} loads; no copy was tried")


def _report_failure(context: PreflightContext, message: str, advice: str = "") -> Finding:
    if not npus.has_npus(context):
        return Finding.not_applicable(NAME, f"no NPU; {message}")
    return replace(Finding.warning(NAME, message, advice=advice), advises_against_cache=True)
