"""The queue begins with its longest job, and never puts another stack beside a heavy one."""

import pytest

from tests.ci.schedule import Job, Lane, QueuedTest, choose_job, plan_jobs

TESTS = [
    QueuedTest("tests/a.py::one", ["long"]),
    QueuedTest("tests/a.py::two", ["long", "heavy"]),
    QueuedTest("tests/a.py::three", ["long"]),
    QueuedTest("tests/simulation/b.py::seeds", ["slow"]),
]
A_SHARED, A_ALONE, SEEDS = "tests/a.py (shared)", "tests/a.py (alone)", "tests/simulation/b.py (background)"
SHARED, ENGINE, ALONE, BACKGROUND = Lane


@pytest.mark.parametrize(
    ("measured", "order"),
    [
        ({}, [SEEDS, A_SHARED, A_ALONE]),
        ({A_ALONE: 300}, [A_ALONE, SEEDS, A_SHARED]),
        ({A_SHARED: 60}, [A_SHARED, SEEDS, A_ALONE]),
    ],
)
def test_a_measured_time_replaces_the_estimate(measured, order):
    assert [job.name for job in plan_jobs(TESTS, measured)] == order


@pytest.mark.parametrize(
    ("waiting", "running", "chosen"),
    [
        ([ALONE, SHARED], [], ALONE),
        ([ALONE, SHARED], [BACKGROUND], ALONE),
        ([ALONE, SHARED], [SHARED], SHARED),
        ([ALONE, SHARED], [ALONE], None),
        ([SHARED], [SHARED] * 3, None),
        ([SHARED, ENGINE], [SHARED] * 2, ENGINE),
        ([ENGINE, SHARED], [ENGINE], SHARED),
        ([ENGINE, SHARED], [ENGINE, SHARED, SHARED], None),
        ([ENGINE], [ALONE], None),
        ([ALONE], [ENGINE], None),
        ([SHARED, BACKGROUND], [SHARED] * 3, BACKGROUND),
        ([SHARED, BACKGROUND], [ALONE, BACKGROUND], BACKGROUND),
        ([BACKGROUND], [BACKGROUND] * 2, None),
    ],
)
def test_the_first_job_with_room_begins(waiting, running, chosen):
    job = choose_job([Job("", lane, ()) for lane in waiting], [Job("", lane, ()) for lane in running], slots=3)
    assert (job and job.lane) is chosen
