"""Watches and leases with errors that a real etcd cannot be made to produce."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import cast
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.store.conftest import OpenLease, OpenWatch, read_events_until
from tests.support.waiting import until
from yrnode.store import lease
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.operations import KeyEvent, KeyValue, Listing
from yrnode.store.watch import MANY_KEYS, compute_fingerprint
from yrnode.store.wire import Fingerprint

pytestmark = pytest.mark.virtual_time


def kv(key: str, revision: int) -> KeyValue:
    return KeyValue(key, str(revision).encode(), revision, revision, 1)


class SilentStream:
    """A stream without events, although the endpoint answers reads."""

    def __init__(self, store: SilentStore) -> None:
        self.store = store

    async def next(self) -> tuple[KeyEvent, ...]:
        await asyncio.Event().wait()
        raise AssertionError("unreachable")

    async def probe(self, prefix: str) -> Fingerprint:
        if self.store.broken:
            raise StoreUnavailable("broken")
        return compute_fingerprint({kv.key: kv for kv in self.store.items})

    async def read_store_version(self, prefix: str) -> int:
        return self.store.store_version

    def close(self) -> None:
        self.store.open -= 1


class SilentStore:
    """A store whose reads work, but whose streams deliver nothing."""

    def __init__(self) -> None:
        self.items: tuple[KeyValue, ...] = ()
        self.store_version = 1
        self.streams = self.open = 0
        self.broken = False
        self.fault: Exception | None = None

    async def list(self, prefix: str, *, store_version: int = 0) -> Listing:
        return Listing(prefix, self.store_version, self.items)

    async def stream(self, prefix: str, store_version: int) -> SilentStream:
        if self.fault:
            fault, self.fault = self.fault, None
            raise fault
        self.streams += 1
        self.open += 1
        return SilentStream(self)


@pytest.mark.parametrize("count", [0, MANY_KEYS + 1])
async def test_a_stream_without_events_is_replaced_if_reads_return_changes(count: int) -> None:
    store = SilentStore()
    others = store.items = tuple(kv(f"/{number}", 0) for number in range(count))
    async with OpenWatch(cast(Store, store), "/", Listing("/", 1, others), idle_s=0.1) as watch:
        await until(lambda: watch.unbroken_since)
        begun = watch.unbroken_since
        store.items, store.store_version = (*others, kv("/a", 2)), 2
        events = await read_events_until(watch, "/a", 30)
        assert [event.store_version for event in events] == [2]
        await until(lambda: watch.unbroken_since)
        assert watch.unbroken_since != begun
        assert store.streams == 2
    assert store.open == 0


async def test_a_quiet_stream_is_kept() -> None:
    store = SilentStore()
    async with OpenWatch(cast(Store, store), "/", Listing("/", 1), idle_s=0.02) as watch:
        await until(lambda: watch.unbroken_since)
        begun = watch.unbroken_since
        assert begun is not None
        await until(lambda: (watch.synced_at or 0) > begun + 0.3)
        assert store.streams == 1


async def test_a_requested_sync_is_done_at_once_and_reported() -> None:
    store = SilentStore()
    reported: list[float | None] = []
    async with OpenWatch(cast(Store, store), "/", Listing("/", 1), idle_s=60.0) as watch:
        await until(lambda: watch.synced_at)
        first = watch.synced_at
        watch.on_sync = lambda: reported.append(watch.synced_at)
        watch.request_sync()
        await until(lambda: reported)
    assert first is not None
    assert reported[0] is not None
    assert first < reported[0]
    assert len(reported) == 1


async def test_a_stream_that_breaks_repeatedly_is_opened_with_backoff() -> None:
    store = SilentStore()
    store.broken = True
    async with OpenWatch(cast(Store, store), "/", idle_s=0.001):
        await until(lambda: store.streams == 6)
        opened = time.monotonic()
        await until(lambda: store.streams == 7)
        assert time.monotonic() - opened > 0.4


async def test_an_unexpected_exception_does_not_end_a_watch(caplog: pytest.LogCaptureFixture) -> None:
    store = SilentStore()
    store.fault = ZeroDivisionError("a defect")
    async with OpenWatch(cast(Store, store), "/", idle_s=0.1) as watch:
        await until(lambda: watch.error)
        assert "a defect" in str(watch.error)
        await until(lambda: watch.unbroken_since)
    assert "a defect" in caplog.text


@given(st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=12))
def test_equal_fingerprints_mean_equal_keys(ops: list[tuple[str, bool]]) -> None:
    """Compares the states after each operation."""
    state: dict[str, KeyValue] = {}
    moments = [dict(state)]
    for revision, (key, put) in enumerate(ops, start=2):
        if put:
            state[key] = kv(key, revision)
        else:
            state.pop(key, None)
        moments.append(dict(state))
    seen: dict[Fingerprint, dict[str, KeyValue]] = {}
    for moment in moments:
        assert seen.setdefault(compute_fingerprint(moment), moment) == moment


class FakeLeases:
    """Grants leases, and fails on request."""

    def __init__(self, clock: SimulatedTime | None = None) -> None:
        self.clock = clock
        self.leases = 0
        self.renewals: list[float] = []
        self.late_s = 0.0
        self.down = False
        self.gone = False

    async def lease_grant(self, ttl_s: int) -> tuple[int, float]:
        if self.down:
            raise StoreUnavailable("down")
        self.leases += 1
        return self.leases, float(ttl_s)

    async def lease_keepalive(self, lease: int) -> float:
        self.renewals.append(self.clock.now if self.clock else time.monotonic())
        if self.clock:
            await self.clock.sleep(self.late_s)
        if self.down:
            raise StoreUnavailable("down")
        return 0.0 if self.gone else 1.0

    async def lease_revoke(self, lease: int) -> None:
        raise StoreUnavailable("down")


async def nothing(_: int) -> None:
    return


class SimulatedTime:
    """Replaces `time` and `asyncio.sleep` in the lease's module. A sleep advances the clock at once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        monkeypatch.setattr(lease, "time", Mock(monotonic=lambda: self.now))
        monkeypatch.setattr(lease, "asyncio", Mock(wraps=asyncio, sleep=self.sleep))

    async def sleep(self, seconds: float) -> None:
        self.now += seconds
        await asyncio.sleep(0)

    async def run_until(self, condition: Callable[[], object]) -> None:
        for _ in range(1000):
            if condition():
                return
            await asyncio.sleep(0)
        raise AssertionError(f"the condition is false after {self.now} simulated seconds")


async def test_renewals_are_sent_at_half_of_the_remaining_time_and_more_often_after_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimulatedTime(monkeypatch)
    store = FakeLeases(clock)
    async with OpenLease(cast(Store, store), 1, nothing) as kept:
        await clock.run_until(lambda: len(store.renewals) == 2)
        assert store.renewals[1] - store.renewals[0] == pytest.approx(0.5)
        store.down = True
        await clock.run_until(lambda: kept.error)
        before = len(store.renewals)
        await clock.run_until(lambda: not kept.is_alive)
        assert len(store.renewals) - before >= 2
        store.down = False
        await clock.run_until(lambda: kept.is_alive)
        # The lease still exists, so its keys need not be put again.
        assert (kept.id, store.leases) == (1, 1)
        assert kept.error is None
    assert isinstance(kept.error, StoreUnavailable)  # close() ignores that the lease could not be revoked


async def test_the_next_renewal_is_earlier_after_a_late_response(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimulatedTime(monkeypatch)
    store = FakeLeases(clock)
    store.late_s = 0.4
    async with OpenLease(cast(Store, store), 1, nothing):
        await clock.run_until(lambda: len(store.renewals) == 2)
        # 0.4 s for the response, then half of the remaining 0.6 s.
        assert store.renewals[1] - store.renewals[0] == pytest.approx(0.7)


async def test_the_keys_of_a_replaced_lease_are_no_longer_put() -> None:
    store = FakeLeases()
    reported: list[int] = []

    async def put(lease: int) -> None:
        reported.append(lease)
        if lease == 1:
            raise StoreUnavailable("cannot put")

    async with OpenLease(cast(Store, store), 1, put) as kept:
        await until(lambda: len(reported) >= 2)
        assert set(reported) == {1}
        store.gone = True
        await until(lambda: 2 in reported)
        store.gone = False
        assert kept.id == 2
        await until(lambda: len(store.renewals) >= 3)
        assert reported[-1] == 2
        assert reported.count(2) == 1


async def test_an_exception_in_on_grant_does_not_end_the_renewals(caplog: pytest.LogCaptureFixture) -> None:
    store = FakeLeases()
    calls: list[int] = []

    async def put(lease: int) -> None:
        calls.append(lease)
        if len(calls) == 1:
            raise ZeroDivisionError("a defect")

    async with OpenLease(cast(Store, store), 1, put):
        await until(lambda: len(calls) == 2 and len(store.renewals) >= 1)
    assert "a defect" in caplog.text
