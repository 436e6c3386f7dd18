"""The phases of a start are read from the rank's log, shown, and saved with their incident."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import BIN, RunningNode, yrnode
from yrnode.node.reporting.start_tracker import RANK_STARTS_FILE, StartsByRank
from yrnode.process.instance_output import OutputReader, format_header
from yrnode.store.saved_file import SavedFile

RANK = "rank/serve/0"


def list_starts(node: RunningNode) -> list[dict[str, Any]]:
    return json.loads(node.get("/starts")[1] or "{}").get(RANK, {}).get("starts", [])


def wait_for_saved(node: RunningNode, count: int) -> None:
    file = SavedFile(node.home / RANK_STARTS_FILE, StartsByRank)
    node.wait(f"{count} starts", lambda: len((file.load() or {}).get(RANK, ())) == count)


def wait_for_percentage(node: RunningNode) -> None:
    node.wait("the percentage", lambda: (node.component(RANK).get("progress") or {}).get("percent") == 40)


@pytest.mark.long
@pytest.mark.usefixtures("quick_commands")
def test_starts_are_shown_live_and_survive_the_daemon(tmp_path: Path) -> None:
    hold, program = tmp_path / "hold", tmp_path / "vllm"
    program.write_text(
        '#!/bin/sh\necho "Loading pt checkpoint shards:  40% Completed | 2/5"\n'
        f'while [ -e {hold} ]; do sleep 0.1; done\nexec {BIN}/python -m yrnode.fake_vllm "$@"\n'
    )
    program.chmod(0o755)
    with yrnode(node_file(ranks=1, bin={"vllm": program})) as node:
        wait_for_saved(node, 1)
        (first,) = list_starts(node)
        assert list(first["phases"]) == ["imports", "weights", "warm-up", "first-answer"]
        assert sum(first["phases"].values()) == pytest.approx(node.component(RANK)["start_duration_s"], abs=0.05)

        hold.touch()
        os.kill(node.pids()[RANK], signal.SIGKILL)
        wait_for_percentage(node)
        assert "loading weights: 40 %" in node.cli("status").stdout
        assert f"start of {RANK}: imports " in node.cli("incidents").stdout
        metrics = node.get("/metrics")[1]
        assert 'start_phase="weights"' in metrics
        assert re.search(r"yrnode_start_weights_ratio\{.*\} 0.4\n", metrics)

        os.kill(node.pids()[RANK], signal.SIGKILL)
        wait_for_saved(node, 2)
        wait_for_percentage(node)
        node.kill()
        node.start()
        wait_for_percentage(node)
        hold.unlink()
        wait_for_saved(node, 3)
        adopted, aborted, saved = json.loads(node.cli("starts", "serve", "-o", "json").stdout)[RANK]["starts"]
        assert saved == {**first, "outcome": "ready", "incident": None}
        assert (aborted["outcome"], aborted["position"]) == ("aborted", {"phase": "weights", "percent": 40})
        assert (adopted["outcome"], adopted["phases"]) == ("ready", {})
        assert json.loads(node.get("/incidents?name=serve/2")[1])["starts"] == [adopted, aborted]
        assert node.cli("starts", "other").returncode == 2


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
