"""The text of `yrnode kv-check`."""

from __future__ import annotations

from yrnode.cli.kv_check import format_text
from yrnode.programs.datasystem.kv_benchmark import SizeResult


def test_each_size_has_a_row_with_its_counts_and_latencies() -> None:
    durations = {"set": [0.001], "get": [0.002]}
    size = SizeResult(4096, keys=4, hits=1, misses=2, errors=1, error="timeout", durations=durations)
    report = {"good": False, "from": "a", "to": "b", "same_worker": False, "not_deleted": 3}
    nodes, titles, row, *errors, result = format_text({**report, "sizes": [size.to_dict()]})
    assert "a" in nodes
    assert titles.split()[:6] == ["SIZE", "KEYS", "HITS", "MISSES", "MISMATCHES", "ERRORS"]
    assert row.split() == ["4KB", "4", "1", "2", "0", "1", "1.0", "1.0", "2.0", "2.0"]
    assert ["timeout" in errors[0], "3 keys" in errors[1], result] == [True, True, "FAILED"]
