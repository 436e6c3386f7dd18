"""Find out whether the ranks of a group work in lockstep. Data-parallel ranks of a model with experts do.

A single rank counts as well: after a failure in its group, it cannot finish a request either.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from yrnode.config.group import FAULT_TOLERANCE_FLAGS
from yrnode.process.paths import open_regular

_EXPERT_FLAGS = frozenset(f"--{flag}" for flag in ("enable-expert-parallel", *FAULT_TOLERANCE_FLAGS))
_MAX_CONFIG_BYTES = 16 * 1024**2
_EXPERT_KEY_SUFFIX = "_experts"
"""Each family of models has a key of its own for their number, such as `num_experts` or `n_routed_experts`."""


def works_in_lockstep(arguments: Sequence[str]) -> bool:
    """`arguments`: of a rank, from `serve` on. May read the model's config.json. False if its kind is not known."""
    if "--data-parallel-size" not in arguments:
        return True
    return not _EXPERT_FLAGS.isdisjoint(arguments) or _has_experts(Path(arguments[1]))


def _has_experts(model: Path) -> bool:
    try:
        # The user of the ranks may own the file.
        with open_regular(Path(os.path.realpath(model / "config.json"))) as file:
            config = json.loads(file.read(_MAX_CONFIG_BYTES))
        parts = (config, config.get("text_config") or {})
        return any(value for part in parts for key, value in part.items() if key.endswith(_EXPERT_KEY_SUFFIX))
    except (OSError, ValueError, AttributeError):
        return False
