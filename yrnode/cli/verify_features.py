"""Add to the report of `yrnode verify` the features that fail, as the daemons find them in the logs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from yrnode.explain.incidents.failing_features import SETTLE_S
from yrnode.model.check_result import NOT_TESTED
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.feature import READ_PERIOD_S, Feature
from yrnode.programs.vllm.client.verification import RankReport

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson, UnprovenJson

ReadStatus = Callable[[], "StatusJson"]
LOG_DELAY_S = READ_PERIOD_S + 1.0
"""How long after a request its errors may appear: a rank stores blocks in the background, then its log is read."""


def add_logged_errors(ranks: Sequence[RankReport], nodes: Sequence[ReadStatus], began_at: float) -> list[RankReport]:
    """Add to the ranks' reports the errors that their logs show for features such as the external cache.

    `began_at` is when the test requests began, in monotonic seconds.
    """
    if not any(_read_unproven(nodes).values()):
        return list(ranks)
    time.sleep(LOG_DELAY_S)
    errors = _read_errors(nodes, began_at)
    if any(rank.external_cache == "ok" and errors.get(rank.name) for rank in ranks):
        # The daemon may not have read that hit yet.
        time.sleep(SETTLE_S)
        errors = _read_errors(nodes, began_at)
    return [_add_errors(rank, errors.get(rank.name, {})) for rank in ranks]


def _add_errors(rank: RankReport, errors: dict[str, str]) -> RankReport:
    if rank.external_cache == "ok" and Feature.CACHE.value in errors:
        rank = replace(rank, external_cache=f"{NOT_TESTED}its hits may not have been loaded")
    return replace(rank, logged_errors=errors)


def _read_errors(nodes: Sequence[ReadStatus], began_at: float) -> dict[str, dict[str, str]]:
    """Return the logged errors by rank and feature. One during the test requests counts like one during a start."""
    elapsed_s = time.monotonic() - began_at

    def is_failing(feature: UnprovenJson) -> bool:
        age_s = feature["error_age_s"]
        return age_s is not None and (feature["is_lasting"] or age_s <= elapsed_s)

    return {
        rank: {each["feature"]: each["error"] for each in features if is_failing(each)}
        for rank, features in _read_unproven(nodes).items()
    }


def _read_unproven(nodes: Sequence[ReadStatus]) -> dict[str, list[UnprovenJson]]:
    """Read from the daemons, by rank, the features that have not yet been seen to work.

    Ranks also run without a daemon.
    """
    found: dict[str, list[UnprovenJson]] = {}
    for read_status in nodes:
        with contextlib.suppress(CommandFailed, UsageError):
            found |= {name: each["unproven"] for name, each in read_status()["components"].items()}
    return found
