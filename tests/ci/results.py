"""The results of a suite, in a file that only grows, so that an interruption loses none."""

import contextlib
import json
from collections import Counter
from typing import NamedTuple


class Result(NamedTuple):
    test: str
    outcome: str
    reason: str
    seconds: float
    commit: str
    cpu_s: float = 0.0
    """That of the test and of the processes that it has ended. A shared stack counts for its last test."""

    @property
    def is_done(self):
        """Whether a continued run leaves the test out."""
        return self.outcome in ("passed", "xfailed")


def add_result(file, result):
    # The line break comes first, because the last line may be incomplete.
    with file.open("a") as lines:
        lines.write("\n" + json.dumps(result))


def read_results(file):
    """Return the last result of each test."""
    results = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        with contextlib.suppress(ValueError, TypeError):
            result = Result(*json.loads(line))
            results[result.test] = result
    return list(results.values())


def summarize_results(results):
    """Yield the lines of a report. It shows if the results are from several commits."""
    for (outcome, reason), count in Counter((each.outcome, each.reason) for each in results if each.reason).items():
        yield f"{count} {outcome}: {reason}"
    yield from (f"FAILED {each.test}" for each in results if each.outcome == "failed")
    for commit in dict.fromkeys(each.commit for each in results):
        outcomes = Counter(each.outcome for each in results if each.commit == commit)
        yield f"on {commit}: " + ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
