"""The files from which the phases of a start are read: the rank's log, and the saved starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from yrnode.node.reporting.start_tracker import RANK_STARTS_FILE, StartsByRank
from yrnode.process.instance_output import OutputReader, format_header
from yrnode.store.saved_file import SavedFile

RANK = "rank/serve/0"


def test_each_complete_line_of_the_instance_is_read_once(tmp_path: Path) -> None:
    path = tmp_path / "rank.log"
    reader = OutputReader(path, "i2")
    assert reader.read_new_lines() == ""
    path.write_bytes(format_header(RANK, "i1", 1) + b"old\n" + format_header(RANK, "i2", 2) + b"one\ntw")
    assert reader.read_new_lines() == "one\n"
    path.write_bytes(path.read_bytes() + b"o\n")
    assert [reader.read_new_lines(), reader.read_new_lines()] == ["two\n", ""]
    path.write_text("rotated\n")
    assert reader.read_new_lines() == "rotated\n"
    (tmp_path / "link").symlink_to(path)
    assert OutputReader(tmp_path / "link", "i2").read_new_lines() == ""


@pytest.mark.parametrize("text", ["{", '{"r": [{}]}', '{"r": [{"instance": "i", "began_at": 1e99}]}'])
def test_a_damaged_file_counts_as_empty(tmp_path: Path, text: str) -> None:
    (tmp_path / RANK_STARTS_FILE).write_text(text)
    assert SavedFile(tmp_path / RANK_STARTS_FILE, StartsByRank).load() is None
