"""Where the time of a run went. The next run on this machine orders its jobs by it.

`python -m tests.ci.timing RESULTS` prints the times of all files in a file of results, also of an interrupted run.
"""

import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from tests.ci.results import read_results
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


def describe_times(results, rows=SHOWN_ROWS):
    """Yield the lines of two tables. Files run side by side, so their sum exceeds the time of the run."""
    for title, find_group in {"folder": lambda file: file.parent, "file": lambda file: file}.items():
        groups = defaultdict(list)
        for each in results:
            groups[find_group(Path(each.test.partition("::")[0]))].append(each)
        sums = [
            (sum(each.seconds for each in members), sum(each.cpu_s for each in members), len(members), group)
            for group, members in groups.items()
        ]
        yield f"\nseconds    CPU  tests  {title}"
        for seconds, cpu_s, tests, group in sorted(sums, reverse=True)[:rows]:
            yield f"{seconds:7.0f} {cpu_s:6.0f} {tests:6}  {group}"


if __name__ == "__main__":
    print(*describe_times(read_results(Path(sys.argv[1])), rows=None), sep="\n")
