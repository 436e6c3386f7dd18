"""Wait until the check `answers` can find a fault."""

from __future__ import annotations

import re

from tests.support.node import RunningNode
from yrnode.policy.ranks.calibration import EARLY_RIGHT


def wait_for_first_rounds(node: RunningNode, rank: str) -> None:
    def has_passed() -> bool:
        detail = node.component(rank).get("checks", {}).get("answers", {}).get("detail", "")
        found = re.match(r"calibrating \((\d+)", detail)
        return int(found[1]) >= EARLY_RIGHT if found else detail.startswith("calibrated")

    node.wait("the first rounds of probes", has_passed, 240)
