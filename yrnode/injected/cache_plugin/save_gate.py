"""The workers' side of a failed load: none of them saves until the scheduler has discarded its results.

A worker marks a failed load before its forward pass. The others can save only after that pass, so they see the mark.
"""

from __future__ import annotations

from typing import Any

from yrnode.injected.cache_plugin.shared_state import SharedState

STAMP = "yrnode_steps"
"""An attribute of the connector's metadata: the number of its step, and that of the last one with a processed result.
It is a plain tuple, which a worker without the plug-in can unpickle."""


class SaveGate:
    def __init__(self, state: SharedState, *, hides_failed_loads: bool, suspects_all_loads: bool) -> None:
        """`suspects_all_loads`: some workers of the engine run on other nodes, whose marks this one cannot see."""
        self.hides_failed_loads = hides_failed_loads
        state.own.hides_failed_loads = hides_failed_loads
        self._state = state
        self._suspects_all_loads = suspects_all_loads
        self._step = 1
        self._processed_step = 0

    def begin_step(self, metadata: Any, *, is_saving: bool) -> None:
        """`is_saving`: whether saves of earlier steps still run, for which the gate must stay as it is."""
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
