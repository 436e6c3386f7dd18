"""The status has the message with which etcd refuses requests, also if it refuses only some."""

import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from tests.policy.incident_snapshots import cluster, get_status
from yrnode.cli.status_summary import format_summary
from yrnode.model.message import to_chinese
from yrnode.node.coordination import etcd_monitor
from yrnode.node.state import NodeState
from yrnode.store.errors import LeaseExpired, StoreError, StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.transport import create_rejection
from yrnode.telemetry.events import EventLog
from yrnode.util import failure_counts

BUSY = create_rejection("a", "kv/txn", 8, "etcdserver: too many requests")
DENIED = create_rejection("a", "kv/range", 7, "etcdserver: permission denied")
SLOW = StoreUnavailable("etcdserver: request timed out", code=14)
DOWN = StoreUnavailable("Connection refused", was_not_sent=True)


@pytest.mark.parametrize(
    ("error", "seconds", "is_synced", "kinds"),
    [
        (BUSY, "w.........", True, {"etcd-overloaded"}),
        (BUSY, "w." * 9, True, {"etcd-overloaded"}),
        (BUSY, "w" * 9, False, {"etcd-overloaded"}),
        (BUSY, "X" * 9, False, {"etcd-overloaded"}),
        (BUSY, "w" + "." * 25, True, set()),
        (SLOW, "w" * 25, False, {"etcd-errors"}),
        (SLOW, "X.." * 9, True, {"etcd-errors"}),
        (DENIED, "w...." * 5, True, {"etcd-errors"}),
        (DENIED, "X" * 9, False, {"etcd-errors"}),
        (DOWN, "X" * 30, False, {"etcd-unavailable"}),
        pytest.param(DOWN, "XXXX....." * 5, True, set(), id="restarts"),
        pytest.param(SLOW, "wwXw.w.", True, set(), id="an election"),
        (LeaseExpired("lease not found"), "w" * 30, True, set()),
    ],
)
async def test_errors_of_etcd_in_the_status(monkeypatch, error, seconds, is_synced, kinds):
    """Each second has a read and a write. `w`: the write fails. `X`: both fail."""
    clock = SimpleNamespace(monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(failure_counts, "time", clock)
    monkeypatch.setattr(etcd_monitor, "time", clock)
    call = AsyncMock()
    store = Store(Mock(call=call))
    state = NodeState({}, etcd_available=True)
    monitor = etcd_monitor.EtcdMonitor(store, "key", str, state, EventLog(None))
    for second in seconds:
        clock.monotonic.return_value += 1
        call.side_effect = [error if second == "X" else None, None if second == "." else error]
        for request in (store.get("key"), store.txn([])):
            with contextlib.suppress(StoreError):
                await request
        monitor._update_status(second != "X")
        monitor._report_failures()
    observed = {name: getattr(state, name) for name in ("problems", "etcd_error", "etcd_available")}
    status = get_status(cluster(cluster_synced=is_synced, **observed))
    problems = status["problems"]
    assert len({problem["message"] for problem in problems}) == len(problems)
    assert ("do not reach this node" in " ".join(format_summary(status))) != is_synced
    assert not to_chinese(state.etcd_error.message).isascii()
    assert {problem["kind"] for problem in problems} == kinds
    for problem in problems:
        assert str(error) in problem["detail"]
        assert ("network" in problem["advice"]["text"]) == (error is DOWN)
