"""The monitor of etcd reports the alarms of a fake etcd."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.waiting import until
from yrnode.node import background
from yrnode.node.coordination.etcd_monitor import EtcdMonitor
from yrnode.node.state import NodeState
from yrnode.store.errors import StoreUnavailable
from yrnode.store.operations import Alarm, Status
from yrnode.telemetry.events import EventLog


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
