"""A part of `make outages`, with yrnode alone and without its limits for times."""

import asyncio

import pytest

from bench.outages.deployment import Timeouts
from bench.outages.evaluation import evaluate
from bench.outages.faults import FAULTS
from bench.outages.trial import Run, run_trial

pytestmark = [pytest.mark.long, pytest.mark.heavy, pytest.mark.timeout(1200)]
RUNS = (
    ("balance-scheduling", "lockstep", "retrying"),
    ("scheduler-leaks-blocks", "replicas", "retrying"),
    ("api-answers-errors", "single", "steady"),
    ("transfer-goes-stale", "split", "idle"),
)


async def test_faults_are_cured_and_nothing_that_works_is_restarted():
    starting = asyncio.Lock()
    runs = [Run(FAULTS[fault], layout, load, seed=1) for fault, layout, load in RUNS]
    # They mostly wait, so they run at once.
    records = await asyncio.gather(*(run_trial(run, "yrnode", Timeouts(), starting, limit_s=900) for run in runs))
    results = {run.name: evaluate(record) for run, record in zip(runs, records, strict=True)}
    assert {name: (r.is_cured, r.needless_restarts) for name, r in results.items()} == dict.fromkeys(
        results, (True, ())
    )
