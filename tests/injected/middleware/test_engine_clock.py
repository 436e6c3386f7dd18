"""The time at which an engine has finished is never overestimated, whatever its clock shows."""

import random

import pytest

from yrnode.injected.middleware.engine_clock import MAX_DRIFT, EngineClock


def test_the_first_sequence_counts_as_finished_at_its_submission():
    assert EngineClock().convert_finish(timestamp=900.0, submitted_at=10.0) == 10.0


@pytest.mark.parametrize("lead_s", [0, 3, -3, 1e7])
@pytest.mark.parametrize("speed", [1, 1 + MAX_DRIFT / 2, 1 - MAX_DRIFT / 2])
def test_the_result_is_early_by_little_more_than_the_quickest_recent_sequence(lead_s, speed):
    durations = random.Random(1)
    clock = EngineClock()
    for quick_at in range(1000, 1_000_000, 1000):
        for submitted_at, duration_s in ((quick_at, 0.1), (quick_at + 1, durations.uniform(0, 900))):
            finished_at = submitted_at + duration_s
            error_s = finished_at - clock.convert_finish(finished_at * speed + lead_s, submitted_at)
            assert 0 <= error_s < 0.5
