"""Check that the datasystem's SDK accepts the calls of the worker's health checks. No worker is contacted."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from yrnode.model.check_params import WorkerParams
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.query import NoResult, Query, run_query
from yrnode.programs.datasystem.worker_kv import HELPER

QUERY = Query(Path(__file__).with_name("client_query.py"), "try_kv_helper")
NAME = "datasystem client"


def check_datasystem_client(context: PreflightContext) -> list[Finding]:
    worker = next((spec for spec in context.specs if spec.kind == "worker"), None)
    if worker is None:
        return []
    client = worker.get_params("kv", WorkerParams)
    python = client["python"]
    try:
        error = run_query(
            QUERY, (python, "-I"), replace(worker, env=client["env"]), source=HELPER.read_text(), address=worker.url
        )
    except NoResult as e:
        advice = "check that bin.dscli points to a working installation"
        return [Finding.warning(NAME, f"the SDK of {python} could not be tested: {e}", "", advice).as_unchecked()]
    if not error:
        return [Finding.ok(NAME, "accepts the calls of the health checks")]
    advice = "install a supported openyuanrong-datasystem, such as 0.10.1, and set bin.dscli to its dscli"
    return [Finding.blocker(NAME, f"the worker would never become ready: with {python}: {error}", "", advice)]
