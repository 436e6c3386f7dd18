"""The results of `make test-all`, in a file that only grows, so that an interruption loses none."""

import contextlib
import json
from typing import NamedTuple


class Result(NamedTuple):
    test: str
    outcome: str
    reason: str


def add_result(file, test, outcome, reason):
    # The line break comes first, because the last line may be incomplete.
    with file.open("a") as lines:
        lines.write("\n" + json.dumps([test, outcome, reason]))


def read_results(file):
    """Return the last result of each test."""
    results = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        with contextlib.suppress(ValueError):
            result = Result(*json.loads(line))
            results[result.test] = result
    return list(results.values())
