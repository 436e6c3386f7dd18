"""The lines of vLLM's log divide a start into phases, and `yrnode starts` compares them."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import snapshot, view
from yrnode.api.starts import build_rank_starts
from yrnode.cli.starts import format_rank
from yrnode.explain.status.start_phases import advance_start
from yrnode.model.facts import StartTimes
from yrnode.model.rank_start import RankStart, StartMarker, StartOutcome, StartPhase
from yrnode.programs.vllm.logs.start_log import find_start_markers

RANK = "rank/serve/0"
LOADING = "(Worker_DP0 pid=7) INFO 12-25 11:56:18 [cpu_model_runner.py:68] Starting to load model /models/tiny..."
BAR = "\rLoading safetensors checkpoint shards:  33% Completed | 1/3 [00:00<00:00,  5.71it/s]"
LOADED = "Loading weights took 20.00 seconds"
TRACED, COMPILED = "Dynamo bytecode transform time: 8.00 s", "torch.compile took 30.00 s in total"
LISTENING = "INFO:     Application startup complete."


def read_log(lines: dict[int, str], **fields: Any) -> RankStart:
    start = RankStart("i1", **fields)
    for at, line in sorted(lines.items()):
        start = advance_start(start, at, find_start_markers(line))
    return start


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ({60: "Enforce eager set, disabling torch.compile"}, {"weights": 20, "warm-up": 50}),
        ({58: TRACED, 80: COMPILED}, {"weights": 20, "compilation": 30, "warm-up": 20}),
        ({53: COMPILED}, {"weights": 20, "compilation": 3, "warm-up": 47}),
        ({60: COMPILED, 65: TRACED, 70: COMPILED}, {"weights": 20, "compilation": 20, "warm-up": 30}),
        ({70: "Model loading took 9 GiB memory"}, {"weights": 40, "warm-up": 30}),
        ({101: COMPILED}, {"weights": 20, "warm-up": 50}),
    ],
    ids=["eager", "compiled", "from the cache", "with a draft model", "a slower worker", "after the server listens"],
)
def test_the_phases_of_a_start(lines: dict[int, str], expected: dict[str, int]) -> None:
    start = read_log({30: LOADING, 40: BAR, 50: LOADED, 100: LISTENING, 102: "", **lines})
    assert start.phases == {"imports": 30, **expected, "first-answer": 2}


def test_the_percentage_lasts_until_the_weights_are_loaded() -> None:
    assert read_log({1: BAR, 2: "Loading 100% Completed"}).position == StartMarker(StartPhase.WEIGHTS, 33)
    assert read_log({1: BAR, 2: LOADED}).position == StartMarker(StartPhase.WARM_UP)


def test_a_log_without_known_lines_has_no_phases() -> None:
    assert read_log({50: LISTENING, 51: ""}).phases == {}


def create_start(weights_s: int, **fields: Any) -> RankStart:
    lines = {30: LOADING, 30 + weights_s: LOADED, 31 + weights_s: LISTENING}
    return replace(read_log(lines, outcome=StartOutcome.READY), **fields)


def summarize(*starts: RankStart) -> str:
    ranks = build_rank_starts(replace(snapshot(view(RANK)), start_times=StartTimes(ranks={RANK: starts})))
    return format_rank(RANK, json.loads(json.dumps(ranks[RANK])))[0].removeprefix(f"{RANK} ")


def test_the_summary_names_the_slowest_phase_and_those_that_grew() -> None:
    earlier = create_start(4), create_start(90), create_start(5)
    expected = "ready after 51.0 s; slowest phase: imports (30.0 s); longer than usual: weights (+15.0 s)"
    assert summarize(*earlier, create_start(20)) == expected
    assert summarize(*earlier, create_start(6)).endswith("no phase much longer than usual")
    assert summarize(read_log({5: BAR})).startswith("starting for 5.0 s, now in weights (33 %); ")
    assert "phases unknown" in summarize(*earlier, create_start(5, phases={}))


@pytest.mark.parametrize("fields", [{"command_digest": "other"}, {"outcome": StartOutcome.ABORTED}, {"phases": {}}])
def test_only_complete_starts_with_the_same_command_line_are_compared(fields: dict[str, Any]) -> None:
    assert summarize(create_start(5, **fields), create_start(20)).endswith("no previous start with this command line")
