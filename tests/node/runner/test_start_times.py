"""How long starts take is saved, for each configuration, and survives a restart of yrnode."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.policy.snapshots import record, serve, snapshot, spec, view
from yrnode.model.facts import ComponentView
from yrnode.node.runner.start_times import START_TIMES_FILE, StartTimeHistory


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / START_TIMES_FILE


def worker(instance: str, duration_s: float | None, *argv: str) -> ComponentView:
    changed = replace(spec("worker"), argv=argv or ("worker",))
    return replace(view("worker"), spec=changed, instance=instance, start_duration_s=duration_s)


def get_typical_time(history: StartTimeHistory, *starts: ComponentView) -> float | None:
    """The worker's typical start time after these starts."""
    return [history.update_times(snapshot(start)).components.get("worker") for start in starts][-1]


def test_the_typical_time_is_the_median_of_the_last_starts(path: Path) -> None:
    history = StartTimeHistory(path)
    assert get_typical_time(history, worker("i0", None)) is None, "an adopted worker: its start was not observed"
    assert get_typical_time(history, worker("i1", 6.0)) == 6.0
    assert get_typical_time(history, worker("i1", 6.0), worker("i2", 60.0), worker("i3", 8.0)) == 8.0
    assert get_typical_time(history, *(worker(f"j{i}", 7.0) for i in range(5))) == 7.0
    assert len(json.loads(path.read_text())["worker"]["seconds"]) == 5


def test_times_are_loaded_for_the_same_command_line(path: Path) -> None:
    assert get_typical_time(StartTimeHistory(path), worker("i1", 6.0)) == 6.0
    assert get_typical_time(StartTimeHistory(path), worker("i1", None)) == 6.0
    assert get_typical_time(StartTimeHistory(path), worker("i2", None, "worker", "--more")) is None
    assert get_typical_time(StartTimeHistory(path), worker("i2", 9.0, "worker", "--more")) == 9.0


def test_times_without_a_digest_count_for_the_next_command_line(path: Path) -> None:
    path.write_text('{"worker": {"config_digest": "", "seconds": [4.0]}}')
    assert get_typical_time(StartTimeHistory(path), worker("i1", 6.0)) == 5.0
    assert get_typical_time(StartTimeHistory(path), worker("i2", None, "worker", "--more")) is None


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        '{"worker": 1}',
        '{"worker": {"config_digest": "", "seconds": ["x"]}}',
        '{"worker": {"seconds": []}}',
    ],
)
def test_a_damaged_file_counts_as_empty(path: Path, text: str) -> None:
    path.write_text(text)
    history = StartTimeHistory(path)
    assert get_typical_time(history, worker("i0", None)) is None
    assert get_typical_time(history, worker("i1", 6.0)) == 6.0


def test_times_are_known_even_if_the_file_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    history = StartTimeHistory(tmp_path / "file" / START_TIMES_FILE)
    assert get_typical_time(history, worker("i1", 6.0), worker("i2", 8.0)) == 7.0


def test_a_group_counts_only_if_its_start_was_observed(path: Path) -> None:
    history = StartTimeHistory(path)
    created_at = history._created_at

    def update(generation: int = 1, **fields: float | None) -> float | None:
        group = serve(record(n=generation), **fields)
        return history.update_times(replace(snapshot(), groups={"serve": group})).groups.get("serve")

    assert update(record_read_at=created_at - 5, ready_since=created_at + 90) is None, "started before yrnode"
    assert update(2, record_read_at=created_at + 5, ready_since=None) is None
    assert update(2, record_read_at=created_at + 5, ready_since=created_at + 95) == 90.0
    assert update(2, record_read_at=created_at + 5, ready_since=created_at + 200) == 90.0, "counted once"
