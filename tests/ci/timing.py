"""Where the time of the queue went. The next run on this machine orders its jobs by it."""

import json
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.ci.schedule import Job

DURATIONS_FILE = Path(".test-durations.json")
SHOWN_ROWS = 15


class FinishedJob(NamedTuple):
    job: Job
    code: int
    seconds: float


def read_durations():
    """Return the seconds for each test, by the name of its job."""
    try:
        return json.loads(DURATIONS_FILE.read_text())
    except (OSError, ValueError):
        return {}


def save_durations(finished):
    measured = {each.job.name: round(each.seconds / len(each.job.tests), 1) for each in finished if not each.code}
    DURATIONS_FILE.write_text(json.dumps({**read_durations(), **measured}, indent=0, sort_keys=True))


def describe_times(finished):
    """Yield the lines of three tables. Jobs run side by side, so their sum exceeds the time of the run."""
    groupings = {
        "lane": lambda job: job.lane.value,
        "folder": lambda job: str(Path(job.file).parent),
        "file": lambda job: job.name,
    }
    for title, find_group in groupings.items():
        seconds, tests = Counter(), Counter()
        for each in finished:
            seconds[find_group(each.job)] += each.seconds
            tests[find_group(each.job)] += len(each.job.tests)
        yield f"\nminutes  tests  {title}"
        for group, total in seconds.most_common(SHOWN_ROWS):
            yield f"{total / 60:7.1f}  {tests[group]:5}  {group}"
