"""One trial of `make outages`, with yrnode alone and without its limits for times."""

import pytest

from bench.outages.deployment import Timeouts
from bench.outages.evaluation import evaluate
from bench.outages.faults import FAULTS
from bench.outages.trial import Run, run_trial

pytestmark = [pytest.mark.long, pytest.mark.release]


async def test_faults_are_cured_and_nothing_that_works_is_restarted():
    run = Run(FAULTS["api-answers-errors"], "single", "steady", seed=1)
    result = evaluate(await run_trial(run, "yrnode", Timeouts()))
    assert (result.is_cured, result.needless_restarts) == (True, ())
