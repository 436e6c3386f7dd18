"""Count a long load or save of the external cache as the work of its engine, for as long as it advances.

A load in the background counts only while the engine also takes steps, so it hides no forward pass that hangs. A copy
that blocks an engine also excuses those in lockstep with it, unless they had stalled before. Other nodes read that
from etcd.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from yrnode.injected.cache_plugin.copy_progress import PROGRESS_PREFIX, EngineCopies, ProgressSlot, combine_slots
from yrnode.injected.cache_plugin.shared_state import parse_slots
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.spec.rank_packages import read_rank_file


def read_copies(directory: Path, ranks: Sequence[int]) -> list[EngineCopies]:
    """Return those of each engine, or of the only one if `ranks` is empty."""
    paths = [directory / f"{PROGRESS_PREFIX}{rank}" for rank in ranks]
    try:
        paths = paths or list(islice(directory.glob(f"{PROGRESS_PREFIX}*"), 1))
    except OSError:
        paths = []
    contents = [read_rank_file(path) or b"" for path in paths] or [b""]
    return [combine_slots(parse_slots(content, ProgressSlot)) for content in contents]


class CopyHistory:
    """The last sample of one engine."""

    def __init__(self) -> None:
        self._last = EngineCopies()

    def add_sample(self, copies: EngineCopies, engine: EngineActivity, now: float) -> None:
        # The first sample of an adopted rank may show copies that have ended long ago.
        recent = time.monotonic() - engine.stall_threshold_s
        if copies.background_at > max(self._last.background_at, recent):
            engine.record_background_load(now)
        if copies.blocking_at > max(self._last.blocking_at, recent):
            engine.record_client_work(now)
            for waiting in engine.group.values() if copies.is_in_lockstep else ():
                waiting.record_wait(now)
        self._last = copies

    def holds_up_group(self, engine: EngineActivity) -> bool:
        """Whether the other engines wait for a copy of this one that has recently advanced."""
        return self._last.is_in_lockstep and time.monotonic() - self._last.blocking_at < engine.stall_threshold_s
