"""etcd is unreachable, or responds with something else: no component is stopped or started.

It is an external etcd, so that the worker reaches it through the same proxy.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import start_etcd
from tests.support.node import RunningNode, yrnode
from tests.support.proxy import Switched
from tests.support.waiting import until
from yrnode.node import background
from yrnode.node.coordination.etcd_monitor import EtcdMonitor
from yrnode.node.state import NodeState
from yrnode.store.errors import StoreUnavailable
from yrnode.store.operations import Alarm, Status
from yrnode.telemetry.events import EventLog

CHECKS = {"worker.registration": {"failures": 4}}
BEYOND_THRESHOLDS_S = 20
"""Longer than two leases, the worker's `node_dead_timeout`, and the failures that each of its checks tolerates."""


class NodeBehindProxy:
    def __init__(self, node: RunningNode, proxy: Switched) -> None:
        self.node, self.proxy = node, proxy

    def list_events_during(
        self, begin: Callable[[], None], seconds: float, end: Callable[[], None]
    ) -> list[tuple[str, str]]:
        """Target and type of every event until all checks pass again."""
        last = self.node.events()[-1]["seq"]
        begin()
        time.sleep(seconds)
        end()
        self.node.wait("etcd", lambda: self.node.status()["etcd"]["available"], 20)
        # the worker needs up to 10 s to register again, and serves no keys for a part of this time
        self.node.wait("all good", self.all_good, 60)
        return [(e["target"], e["type"]) for e in self.node.events() if e["seq"] > last]

    def all_good(self) -> bool:
        status = self.node.status()
        checks = status["components"]["worker"]["checks"].values()
        return status["ready"] and all(c["status"] == "ok" for c in checks)


@pytest.fixture(scope="module")
def lab() -> Iterator[NodeBehindProxy]:
    with tempfile.TemporaryDirectory(prefix="yrs-", dir="/tmp") as directory, start_etcd(Path(directory)) as etcd:
        proxy = Switched(etcd.url)
        try:
            with yrnode(node_file(ranks=1, cache=True, checks=CHECKS, etcd={"external": [proxy.url]})) as node:
                node.wait_ready()
                yield NodeBehindProxy(node, proxy)
        finally:
            proxy.close()


def is_unchanged(lab: NodeBehindProxy, before: dict[str, int]) -> bool:
    groups = lab.node.status()["groups"]
    return lab.node.pids() == before and groups["cache"]["generation"] == groups["serve"]["generation"] == 1


ONCE = [("etcd", "etcd-unavailable"), ("etcd", "etcd-available")]
# a worker is not in its ring for a moment
SIDE_EFFECTS = {
    ("yrnode", "lease-expired"),
    ("worker", "unhealthy"),
    ("worker", "recovered"),
    ("yrnode", "node-not-ready"),
    ("yrnode", "node-ready"),
}


def check_nothing_restarts(
    lab: NodeBehindProxy, begin: Callable[[], None], seconds: float, end: Callable[[], None]
) -> None:
    before, last = lab.node.pids(), lab.node.events()[-1]["seq"]

    def end_when_detected() -> None:
        try:
            lab.node.wait_for_event("etcd", "etcd-unavailable", last)
        finally:
            end()

    found = lab.list_events_during(begin, seconds, end_when_detected)
    assert [e for e in found if e[0] == "etcd"] == ONCE
    assert set(found) - set(ONCE) <= SIDE_EFFECTS, [
        e for e in lab.node.events() if e["seq"] > last and e["type"] == "stopping"
    ]
    assert is_unchanged(lab, before)
    outage = next(e for e in reversed(lab.node.events()) if e["type"] == "etcd-unavailable")
    assert lab.proxy.url in outage["detail"]


@pytest.mark.long
def test_a_half_open_connection(lab: NodeBehindProxy) -> None:
    check_nothing_restarts(lab, lab.proxy.hold, BEYOND_THRESHOLDS_S, lab.proxy.release)


# alarms of a fake etcd


async def test_an_alarm_is_one_event_and_remains_during_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "MIN_DELAY_S", 0.01)
    store = Mock(alarms=AsyncMock(return_value=()), status=AsyncMock(return_value=Status(35, 1)))
    state, events = NodeState({}), EventLog(None)
    monitor = EtcdMonitor(store, "key", lambda: "etcdctl", state, events)
    task = background.start_periodic_task("alarms", monitor.check_alarms, 0.01)
    try:
        await until(lambda: store.alarms.await_count >= 3)
        assert (state.write_rejection, state.wake.is_set(), store.status.await_count) == (None, False, 0)
        store.alarms.return_value = (Alarm(10, "NOSPACE"),)
        await until(lambda: state.write_rejection is not None)
        first = state.write_rejection
        assert first is not None
        assert (first.message, len(first.advice), state.wake.is_set()) == ("alarm NOSPACE on member a", 3, True)
        state.wake.clear()
        for error in (StoreUnavailable("unreachable"), ZeroDivisionError("a defect")):
            store.alarms.side_effect, reads = error, store.alarms.await_count
            # after a defect, the task is started again
            await until(lambda reads=reads: store.alarms.await_count >= reads + 2)
            assert state.write_rejection is not None
            assert state.write_rejection.since == first.since
        assert not state.wake.is_set()
        store.alarms.side_effect, store.alarms.return_value = None, ()
        await until(lambda: state.write_rejection is None)
        rejected, *_, accepted = events.list_events_after(0)
        assert (rejected.type, accepted.type) == ("etcd-writes-rejected", "etcd-writes-accepted")
        assert "alarm NOSPACE on member a" in rejected.message
    finally:
        await background.cancel_tasks(task)
