"""What one process of the relay knows from the daemon."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from yrnode.relay.messages import RelayClusterState, RemovedBackend

STATE_LIFE_S = 10.0
KEPT_S = 300.0
SILENT_CAUSES = ("hung", "lost")
"""The connections of such a group stay open."""


class StateUpdates:
    def __init__(self) -> None:
        self.on_silence: set[Callable[[RemovedBackend], None]] = set()
        self._state: RelayClusterState | None = None
        self._received_at = -math.inf
        self._needed_at = time.monotonic()
        self._removals: dict[str, tuple[float, RemovedBackend]] = {}
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def state(self) -> RelayClusterState | None:
        """None without a daemon."""
        return self._state if time.monotonic() - self._received_at < STATE_LIFE_S else None

    @property
    def has_no_group(self) -> bool:
        return self.state is not None and not self.state["groups"]

    def measure_bypassed_s(self) -> float:
        """For how long another router has served, and this one has not."""
        return self._received_at - self._needed_at

    def update(self, state: RelayClusterState) -> None:
        previous, self._state = self._state, state
        now = self._received_at = time.monotonic()
        if state["groups"] or not state["has_substitute"]:
            self._needed_at = now
        if previous is None or state == previous:
            return
        present = state["departures"]
        known = self._removals.items()
        self._removals = {key: (at, present.get(key, old)) for key, (at, old) in known if now - at < KEPT_S}
        for key in present.keys() - previous["departures"].keys():
            self._removals[key] = now, present[key]
            # The other ranks of a failed group may hang until their stop.
            is_silent = present[key]["cause"] in SILENT_CAUSES or (present[key]["incident"] and state["groups"])
            for notify in self.on_silence if is_silent else ():
                notify(present[key])
        self._changed.set_result(None)
        self._changed = asyncio.get_running_loop().create_future()

    def list_removals(self, since: float, group: str) -> list[RemovedBackend]:
        """Those that may have hit a request. `group`: empty if it is not known."""
        later = (removal for at, removal in self._removals.values() if at > since)
        return [removal for removal in later if not group or removal["group"] in ("", group)]

    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition() and (left_s := deadline - time.monotonic()) > 0:
            await asyncio.wait([self._changed], timeout=left_s)
