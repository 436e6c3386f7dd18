"""`yrnode check` compares vLLM's time limits with that of a recovery."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context
from yrnode.programs.vllm.preflight.fast_recovery import (
    ENGINE_TIMEOUT,
    PEER_TIMEOUT,
    check_fault_tolerance,
    evaluate_timeouts,
)

CONFIG = "fault-tolerance-config"
GOOD = "serve has 90 s to recover inside its engines"
WAITS, EXITS = "a rank of serve may wait {} s for a failed peer", "the engines of serve exit {} s after a fault"


@pytest.mark.parametrize(
    ("args", "messages"),
    [
        ({PEER_TIMEOUT: "30"}, [GOOD]),
        ({PEER_TIMEOUT: "30", CONFIG: "not JSON"}, [GOOD]),
        ({PEER_TIMEOUT: "90"}, [WAITS.format(90)]),
        ({PEER_TIMEOUT: "soon"}, [WAITS.format(1800)]),
        ({PEER_TIMEOUT: "30", CONFIG: {ENGINE_TIMEOUT: 90}}, [EXITS.format(90)]),
        ({CONFIG: f'{{"{ENGINE_TIMEOUT}": 60}}'}, [WAITS.format(1800), EXITS.format(60)]),
    ],
)
def test_the_limits_are_compared(args: dict[str, Any], messages: list[str]) -> None:
    assert [finding.message for finding in evaluate_timeouts("serve", args, 90.0)] == messages


def test_only_groups_with_fault_tolerance_are_checked(tmp_path: Path) -> None:
    assert check_fault_tolerance(create_context(tmp_path, CLUSTER)) == []
    text = CLUSTER.replace("model:", "args: {enable-fault-tolerance: true}, model:")
    (finding,) = check_fault_tolerance(create_context(tmp_path, text))
    assert finding.advice == f"set {PEER_TIMEOUT}: 30 in groups.serve.args"
