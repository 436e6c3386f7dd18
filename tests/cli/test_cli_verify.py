"""The last line of `yrnode verify` names what has failed, and the one before it what was tested."""

from __future__ import annotations

from dataclasses import replace

import pytest

from yrnode.cli.verify import format_text
from yrnode.programs.vllm.client.verification import NOT_CONFIGURED, NOT_REACHED, RankReport, VerificationReport

GOOD, DOWN = RankReport("rank/a/0", "ok", "ok"), RankReport("rank/a/1", "Connection refused", "not tested")
NO_HITS = RankReport(
    "rank/a/2", "ok", "ok", uses_external_cache=True, external_cache="no hit for a prompt that …", has_missed=True
)
ALONE = replace(NO_HITS, external_cache="not tested, because it is alone", has_missed=False)


@pytest.mark.parametrize(
    ("ranks", "router", "line"),
    [
        ((GOOD,), "ok", "passed"),
        ((GOOD, DOWN), "ok", "FAILED: rank/a/1; the request through the router succeeded"),
        ((GOOD, DOWN), "HTTP 503", "FAILED: the router, rank/a/1"),
        ((GOOD, NO_HITS), NOT_CONFIGURED, "FAILED: the external cache had no hits for rank/a/2"),
        ((ALONE,), "ok", "passed"),
    ],
)
def test_the_last_line(ranks: tuple[RankReport, ...], router: str, line: str) -> None:
    assert format_text(VerificationReport(ranks, router))[-1] == line


@pytest.mark.parametrize(
    ("ranks", "line"),
    [
        ((GOOD,), "1 of 2 ranks tested; external cache not tested; for all nodes: yrnode verify --all"),
        ((ALONE, ALONE), "2 of 2 ranks tested; external cache not tested"),
        ((NO_HITS, NO_HITS), "2 of 2 ranks tested; external cache tested"),
        ((GOOD, replace(DOWN, health=NOT_REACHED)), "1 of 2 ranks tested; external cache not tested"),
    ],
)
def test_what_was_tested(ranks: tuple[RankReport, ...], line: str) -> None:
    assert format_text(VerificationReport(ranks, cluster_ranks=2))[-2] == line


def test_ranks_that_are_not_tested_for_one_reason_share_a_line() -> None:
    lines = format_text(VerificationReport((ALONE, replace(ALONE, name="b", not_tested="not tested, because X"))))
    assert lines[-4:-2] == [
        "rank/a/2, b: external cache: not tested, because it is alone",
        "b: not tested, because X",
    ]


def test_a_node_that_is_lost_after_the_check_of_its_ranks_fails() -> None:
    lines = format_text(VerificationReport((GOOD,), cluster_ranks=1, gaps={"b": "no answer"}))
    assert (lines[-3], lines[-1]) == ("node b not reached: no answer", "FAILED: node b")


def test_a_trial_recommends_a_trial_of_all_nodes():
    lines = format_text(VerificationReport((GOOD,), cluster_ranks=2), is_trial=True)
    assert lines[-2].endswith("yrnode verify --all --trial")
