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

Three cases close the gate for longer:

- While saves of earlier steps still run, a worker keeps its old `processed_step`, as they may have corrupted blocks.
- Workers on several nodes cannot see each other's marks, so they mark every step that has a synchronous load.
- If vLLM hides failed loads from the scheduler, `processed_step` stays 0. One failure then stops all saves until the
  rank restarts.
"""

from __future__ import annotations

from typing import Any

from yrnode.injected.cache_plugin.shared_state import SharedState

STAMP = "yrnode_steps"
"""The attribute of the connector's metadata with two numbers: its step, and the last step that is processed.

It is a plain tuple, which a worker without the plug-in can unpickle.
"""


class SaveGate:
    """Decides for one worker whether it may save KV blocks, which a failed load may have corrupted.

    `hides_failed_loads`: vLLM does not report a failed load to the scheduler. `suspects_all_loads`: some workers of
    the engine run on other nodes.
    """

    def __init__(self, state: SharedState, *, hides_failed_loads: bool, suspects_all_loads: bool) -> None:
        self.hides_failed_loads = hides_failed_loads
        state.own.hides_failed_loads = hides_failed_loads
        self._state = state
        self._suspects_all_loads = suspects_all_loads
        self._step = 1
        self._processed_step = 0

    def begin_step(self, metadata: Any, *, is_saving: bool) -> None:
        """Read the step numbers from the scheduler's metadata.

        `is_saving`: whether saves of earlier steps still run.
        """
        if not metadata.requests:
            return
        self._step, processed_step = getattr(metadata, STAMP)
        if not is_saving:
            self._processed_step = processed_step
        if self._suspects_all_loads and any(each.load_spec and each.load_spec.can_load for each in metadata.requests):
            self.distrust_step()

    def distrust_step(self) -> None:
        """Stop the saves of all workers until the scheduler has processed this step."""
        self._state.own.suspect_step = self._step

    def record_failed_load(self) -> None:
        self.distrust_step()
        if self.hides_failed_loads:
            self._state.own.has_hidden_failure = True

    def may_save(self) -> bool:
        return self._state.suspect_step <= self._processed_step
