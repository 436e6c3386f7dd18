"""The save gate: stop all workers of an engine from saving KV blocks while a failed load may have corrupted them.

After a failed load from the external cache, the forward pass still runs on whatever the blocks contain. Steps that
are already scheduled may reuse its results. Saved under valid keys, they would give every replica wrong responses.

Invariant: a worker saves only if the scheduler has processed every step that any worker has marked as suspect.

    max(suspect_step of all workers) <= processed_step

A worker marks a step in `SharedState` if a load fails, or if the forward pass raises. It marks a load before its
forward pass, and the others can save only after that pass, so they see the mark. When the scheduler processes the
result of a failed load, it discards all that was computed from it (`scheduler_guard.py`). It sends the workers the
number of each step, and that of the last processed one:

    step   processed   scheduler                                         workers
    7      5                                                             one fails to load, and marks 7; none saves
    8      6           may reuse the corrupted blocks                    none saves
    9      7           has failed the affected requests of 7 and 8,      all save again
                       and emptied its prefix cache

Two cases close the gate for longer:

- While saves of earlier steps still run, a worker keeps its old `processed_step`, as they may have corrupted blocks.
- Workers on several nodes cannot see each other's marks, so they mark every step that has a synchronous load.
"""

from __future__ import annotations

from typing import Any

from yrnode.injected.cache_plugin.shared_state import SharedState

STAMP = "yrnode_steps"
"""The attribute of the connector's metadata with two numbers: its step, and the last step that is processed.

It is a plain tuple, which a worker without the plug-in can unpickle.
"""


class SaveGate:
    """Decides for one worker whether it may save KV blocks, which a failed load may have corrupted."""

    def __init__(self, state: SharedState) -> None:
        self._state = state
        self._step = 1
        self._processed_step = 0
        self._failed_steps: set[int] = set()

    def begin_step(self, metadata: Any, *, is_saving: bool) -> None:
        """Read the step numbers from the scheduler's metadata.

        `is_saving`: whether saves of earlier steps still run.
        """
        if not metadata.requests:
            return
        self._step, processed_step = getattr(metadata, STAMP)
        if not is_saving:
            self._processed_step = processed_step

    def distrust_step(self) -> None:
        """Stop the saves of all workers until the scheduler has processed this step."""
        self._state.own.suspect_step = self._step

    def record_failed_load(self) -> None:
        self.distrust_step()
        self._failed_steps.add(self._step)

    @property
    def has_step_failed(self) -> bool:
        return self._step in self._failed_steps

    def pop_failed_steps(self) -> list[int]:
        """Return the steps in which a load has failed since the last call. Another thread may add one meanwhile."""
        return [self._failed_steps.pop() for _ in range(len(self._failed_steps))]

    def may_save(self) -> bool:
        return not self._state.is_disabled and self._state.suspect_step <= self._processed_step
