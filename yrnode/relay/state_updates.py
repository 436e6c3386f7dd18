"""The cluster state as one process of the relay receives it from the daemon, and the backends that were removed."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from yrnode.relay.failure_cause import ClusterHealth
from yrnode.relay.protocol.messages import RelayClusterState, RemovedBackend
from yrnode.util.loop_monitor import get_running_time

STATE_LIFE_S = 10.0
REMOVALS_KEPT_S = 300.0
POLL_PERIOD_S = 0.25
SILENT_CAUSES = ("hung", "lost")
"""The causes of a group's removal after which its connections stay open without any data."""


def list_model_groups(state: RelayClusterState, model: str) -> list[str]:
    return [group for group, names in state.get("models", {}).items() if model in names]


def list_serving_groups(state: RelayClusterState, model: str) -> list[str]:
    """List the serving groups of the model, or all serving groups if its name is not known."""
    return [group for group in list_model_groups(state, model) or state["groups"] if group in state["groups"]]


class StateUpdates:
    def __init__(self) -> None:
        self.on_silence: set[Callable[[RemovedBackend], None]] = set()
        """The callbacks for the removal of a group that may never close its connections."""
        self._state: RelayClusterState | None = None
        self._received_at = -math.inf
        self._needed_at = get_running_time()
        self._removals: dict[str, tuple[float, RemovedBackend]] = {}
        self._waiters: set[asyncio.Future[None]] = set()

    @property
    def state(self) -> RelayClusterState | None:
        """The last cluster state, or None if the daemon has sent none for `STATE_LIFE_S`."""
        return self._state if get_running_time() - self._received_at < STATE_LIFE_S else None

    def get_health(self, model: str) -> ClusterHealth:
        """Return the cluster's health for the requests of one model, which the outage of another does not affect."""
        state = self.state
        if state is None:
            return ClusterHealth.UNKNOWN
        if state["is_complete"]:
            return ClusterHealth.SERVING
        if not list_serving_groups(state, model):
            return ClusterHealth.DOWN
        own = set(list_model_groups(state, model))
        is_unaffected = own and own.isdisjoint(state["faulty_groups"])
        return ClusterHealth.SERVING if is_unaffected else ClusterHealth.IMPAIRED

    def lacks_replica(self, model: str) -> bool:
        state = self.state
        return state is not None and not set(list_model_groups(state, model)) <= set(state["groups"])

    def lacks_stage(self, model: str) -> bool:
        """Return whether prefill or decode is known to be down for this model, or for all if it has no known name."""
        state = self.state
        if state is None or not (lacking := state["lacking_stage"]):
            return False
        return all(group in lacking for group in list_model_groups(state, model) or state.get("models", {}))

    def may_keep_model(self, group: str) -> bool:
        """Return whether the group probably still has the same weights: it serves, or is down because of a fault.

        A planned stop may bring other weights.
        """
        state = self.state
        if state is None or group in state["groups"]:
            return True
        removals = (removal for removal in state["departures"].values() if removal["group"] == group)
        return any(removal["incident"] or removal["cause"] in SILENT_CAUSES for removal in removals)

    @property
    def router_timeout_s(self) -> float:
        """The router's timeout for one request, or 0. It stays valid while the daemon is down."""
        return self._state.get("router_timeout_s", 0.0) if self._state else 0.0

    def measure_bypassed_s(self) -> float:
        """Return for how long the router of another node has served while this node's router has not."""
        return self._received_at - self._needed_at

    def update(self, state: RelayClusterState) -> None:
        previous, self._state = self._state, state
        self._received_at = get_running_time()
        if state["groups"] or not state["has_substitute"]:
            self._needed_at = self._received_at
        if state == previous:
            return
        if previous is not None:
            self._record_removals(previous, state)
        while self._waiters:
            self._waiters.pop().set_result(None)

    def _record_removals(self, previous: RelayClusterState, state: RelayClusterState) -> None:
        now = time.monotonic()
        present = state["departures"]
        # The daemon may name the cause of a removal only later.
        self._removals = {
            key: (removed_at, present.get(key, removal))
            for key, (removed_at, removal) in self._removals.items()
            if now - removed_at < REMOVALS_KEPT_S
        }
        for key in present.keys() - previous["departures"].keys():
            removal = present[key]
            self._removals[key] = now, removal
            # The other ranks of a failed group may hang until their stop.
            if removal["cause"] in SILENT_CAUSES or (removal["incident"] and state["groups"]):
                for notify in self.on_silence:
                    notify(removal)

    def list_removals(self, since: float, group: str) -> list[RemovedBackend]:
        """List the removals after `since` that may have hit a request to `group`, which is empty if not known."""
        later = (removal for removed_at, removal in self._removals.values() if removed_at > since)
        return [removal for removal in later if not group or removal["group"] in ("", group)]

    async def wait_for_change(self, timeout_s: float) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await asyncio.wait([waiter], timeout=timeout_s)
        finally:
            self._waiters.discard(waiter)

    async def wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Wait until the condition holds or the timeout ends. It is tested at each new state, and periodically."""
        deadline = get_running_time() + timeout_s
        while not condition() and (left_s := deadline - get_running_time()) > 0:
            await self.wait_for_change(min(left_s, POLL_PERIOD_S))
