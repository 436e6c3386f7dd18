"""The last line of `yrnode verify` names what has failed."""

from __future__ import annotations

import pytest

from yrnode.cli.verify import format_text
from yrnode.programs.vllm.client.verification import NOT_CONFIGURED, RankReport, VerificationReport

GOOD, DOWN = RankReport("rank/a/0", "ok", "ok"), RankReport("rank/a/1", "Connection refused", "not tested")
NO_HITS = RankReport("rank/a/2", "ok", "ok", uses_external_cache=True)


@pytest.mark.parametrize(
    ("ranks", "router", "line"),
    [
        ((GOOD,), "ok", "passed"),
        ((GOOD, DOWN), "ok", "FAILED: rank/a/1; the request through the router was answered"),
        ((GOOD, DOWN), "HTTP 503", "FAILED: the router, rank/a/1"),
        ((NO_HITS, NO_HITS), NOT_CONFIGURED, "FAILED: the external cache had no hits"),
    ],
)
def test_the_last_line(ranks: tuple[RankReport, ...], router: str, line: str) -> None:
    assert format_text(VerificationReport(ranks, router))[-1] == line
