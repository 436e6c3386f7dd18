"""The period and the timeout of a check that sends prompts."""

from __future__ import annotations

import math
from dataclasses import replace

from yrnode.model.check_params import TimingParams
from yrnode.model.spec import CheckSpec

MAX_POLL_PERIOD_S = 1.0
TIMEOUT_MARGIN_S = 5.0
"""The check has time limits of its own, which must expire first."""


def schedule_prompts(check: CheckSpec, longest_s: float) -> CheckSpec:
    """Set the schedule of a check that sends prompts.

    The configured period applies to an idle rank (`idle_s`), and the timeout to one prompt (`answer_s`). The check
    runs more often, to see whether another prompt is due, and a probe takes up to `longest_s`.
    """
    # Without idle prompts, one is still sent when an engine seems to have stopped.
    idle_s = check.period_s if check.get_params(TimingParams).get("idle", True) else math.inf
    return replace(
        check,
        period_s=min(MAX_POLL_PERIOD_S, check.period_s / 10),
        timeout_s=longest_s + TIMEOUT_MARGIN_S,
        params={**check.params, **TimingParams(idle_s=idle_s, answer_s=check.timeout_s)},
    )
