"""The order of the queue, and which of its jobs run at the same time. Nothing here starts a process."""

from collections import defaultdict
from enum import Enum
from typing import NamedTuple

DEFAULT_SLOTS = 3
BACKGROUND_JOBS = 2
ASSUMED_SECONDS = {"arm": 600, "ascend": 200, "vllm": 120, "slow": 90, "long": 20}
"""For a test with this mark, until its file has run on this machine."""


class Lane(str, Enum):
    SHARED = "shared"  # a stack that mostly waits, and takes one slot
    ENGINE = "engine"  # a stack with a real vLLM, which takes one slot, and starts too slowly beside another one
    ALONE = "alone"  # a stack that would lose nodes if it were starved of CPU time, and takes all slots
    BACKGROUND = "background"  # a simulation, which takes no slot, and only the CPU time that the stacks leave


class QueuedTest(NamedTuple):
    id: str
    marks: list

    @property
    def file(self):
        return self.id.partition("::")[0]

    @property
    def lane(self):
        if self.file.startswith("tests/simulation/"):
            return Lane.BACKGROUND
        if "heavy" in self.marks:
            return Lane.ALONE
        return Lane.ENGINE if {"ascend", "vllm"}.intersection(self.marks) else Lane.SHARED


class Job(NamedTuple):
    """One run of pytest: the tests of a file in one lane, which may share their servers."""

    file: str
    lane: Lane
    tests: tuple

    @property
    def name(self):
        return f"{self.file} ({self.lane.value})"


def plan_jobs(tests, seconds_per_test):
    """Return the jobs, longest first. `seconds_per_test`: the means of earlier runs, by the name of the job."""
    grouped = defaultdict(list)
    for test in tests:
        grouped[test.file, test.lane].append(test)

    def estimate_seconds(job):
        if job.name in seconds_per_test:
            return seconds_per_test[job.name] * len(job.tests)
        return sum(max(ASSUMED_SECONDS.get(mark, 0) for mark in test.marks) for test in job.tests)

    jobs = [Job(file, lane, tuple(members)) for (file, lane), members in grouped.items()]
    return sorted(jobs, key=estimate_seconds, reverse=True)


def choose_job(waiting, running, slots):
    """Return the first waiting job for which there is room, or None."""
    stacks = [job.lane for job in running if job.lane is not Lane.BACKGROUND]
    has_slot = Lane.ALONE not in stacks and len(stacks) < slots
    has_room = {
        Lane.SHARED: has_slot,
        Lane.ENGINE: has_slot and Lane.ENGINE not in stacks,
        Lane.ALONE: not stacks,
        Lane.BACKGROUND: len(running) - len(stacks) < min(BACKGROUND_JOBS, slots),
    }
    # The real engines run one after another, so together they are the longest job.
    engines_first = sorted(waiting, key=lambda job: job.lane is not Lane.ENGINE)
    return next((job for job in engines_first if has_room[job.lane]), None)
