"""Behaviour of both clients with two versions of etcd."""

from __future__ import annotations

import asyncio
import shutil
import time

import pytest

from tests.store.conftest import (
    DEADLINE_S,
    OpenLease,
    StoreFactory,
    delete,
    open_watch,
    put_when_available,
    read_events_until,
)
from tests.support.etcd import Etcd
from tests.support.proxy import proxy_to
from tests.support.waiting import scale, until
from yrnode.store.errors import HistoryCompacted, LeaseExpired, StoreRejected, StoreUnavailable
from yrnode.store.operations import Compare, Delete, Get, KeyEvent, Put, absent, mod_is, not_put_since, value_is


def list_values(events: list[KeyEvent] | tuple[KeyEvent, ...]) -> list[tuple[str, bytes | None]]:
    """List the key and value of each event. The value of a deletion is None."""
    return [(event.key, event.kv.value if event.kv else None) for event in events]


# Keys


async def test_put_get_list_delete(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    assert await store.get(prefix + "a") is None
    first = await store.put(prefix + "a", b"1")
    second = await store.put(prefix + "a", b"\x00\xff")
    await store.put(prefix + "b", b"")
    kv = await store.get(prefix + "a")
    assert kv is not None
    assert (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) == (
        b"\x00\xff",
        first,
        second,
        2,
        0,
    )
    listing = await store.list(prefix)
    assert [(kv.key, kv.value) for kv in listing.items] == [(prefix + "a", b"\x00\xff"), (prefix + "b", b"")]
    assert listing.store_version == second + 1
    assert [kv.value for kv in (await store.list(prefix, store_version=first)).items] == [b"1"]
    await delete(store, prefix + "a")
    assert [kv.key for kv in (await store.list(prefix)).items] == [prefix + "b"]
    await delete(store, prefix, prefix=True)
    assert (await store.list(prefix)).items == ()


async def test_a_prefix_does_not_match_other_keys(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    stem = prefix + "n/"
    for key in (stem, stem + "é", stem + "\udcff", prefix + "n0", prefix + "n"):
        await store.put(key, b"x")
    assert [kv.key for kv in (await store.list(stem)).items] == [stem, stem + "é", stem + "\udcff"]
    await delete(store, stem, prefix=True)
    assert [kv.key for kv in (await store.list(prefix)).items] == [prefix + "n", prefix + "n0"]


async def test_an_empty_prefix_deletes_nothing(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    await store.put(prefix, b"x")
    with pytest.raises(ValueError, match="every key"):
        await delete(store, "", prefix=True)
    assert prefix in [kv.key for kv in (await store.list("")).items]


async def test_large_values_are_stored_and_too_large_ones_rejected(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url, timeout_s=5)
    await store.put(prefix + "a", b"x" * 1_400_000)
    kv = await store.get(prefix + "a")
    assert kv is not None
    assert len(kv.value) == 1_400_000
    for size in (1_600_000, 2_200_000):
        with pytest.raises(StoreRejected, match="larg"):
            await store.put(prefix + "a", b"x" * size)


async def test_compacted_and_future_revisions_are_reported(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    old = await store.put(prefix, b"1")
    now = await store.put(prefix, b"2")
    with pytest.raises(HistoryCompacted, match="future"):
        await store.list(prefix, store_version=now + 1000)
    etcd.call("kv/compaction", {"revision": str(now)})
    with pytest.raises(HistoryCompacted, match="compacted"):
        await store.list(prefix, store_version=old)


# Transactions


async def test_each_comparison_holds_and_fails(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    key, none = prefix + "in/a", prefix + "none"
    created = await store.put(key, b"1")
    changed = await store.put(key, b"2")
    exists = Compare(key, "CREATE", "GREATER", 0)
    for holds in (
        value_is(key, b"2"),
        mod_is(key, changed),
        Compare(key, "CREATE", "EQUAL", created),
        Compare(key, "VERSION", "EQUAL", 2),
        exists,
        absent(none),
        mod_is(none, 0),
        Compare(prefix + "out/", "CREATE", "EQUAL", 0, prefix=True),
        Compare(prefix, "MOD", "LESS", changed + 1, prefix=True),
        Compare(key, "VALUE", "NOT_EQUAL", b"1"),
    ):
        assert (await store.txn([holds])).succeeded, holds
    for fails in (
        value_is(key, b"1"),
        value_is(none, b""),
        mod_is(key, created),
        Compare(key, "CREATE", "EQUAL", changed),
        Compare(key, "VERSION", "EQUAL", 1),
        Compare(none, "CREATE", "GREATER", 0),
        absent(key),
        Compare(prefix + "in/", "CREATE", "EQUAL", 0, prefix=True),
        Compare(prefix, "MOD", "LESS", changed, prefix=True),
    ):
        assert not (await store.txn([fails])).succeeded, fails
        assert not (await store.txn([exists, fails])).succeeded, fails


async def test_both_branches_of_a_transaction_return_their_results(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url)
    await store.put(prefix + "old/1", b"x")
    await store.put(prefix + "old/2", b"y")
    ops = (
        Get(prefix + "old/", prefix=True),
        Delete(prefix + "old/", prefix=True),
        Put(prefix + "new", b"z"),
        Get(prefix + "new"),
    )
    done = await store.txn([absent(prefix + "new")], ops, [Get(prefix + "new")])
    assert done.succeeded
    assert [[kv.value for kv in got] for got in done.results] == [[b"x", b"y"], [], [], [b"z"]]
    assert done.results[3][0].mod_revision == done.store_version
    lost = await store.txn([absent(prefix + "new")], ops, [Get(prefix + "new"), Delete(prefix + "new")])
    assert not lost.succeeded
    assert [[kv.value for kv in got] for got in lost.results] == [[b"z"], []]
    assert (await store.list(prefix)).items == ()


async def test_a_put_is_detected_among_many_keys(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url, timeout_s=10)
    assert (await store.txn([not_put_since(prefix, (await store.list(prefix)).store_version)])).succeeded
    for part in range(3):
        await store.txn([], [Put(f"{prefix}{part}-{number}", b"1") for number in range(100)])
    for change, is_put in (
        (lambda: store.put(prefix + "1-1", b"1"), True),
        (lambda: store.put(prefix + "new", b"1"), True),
        (lambda: delete(store, prefix + "1-2"), False),
        (lambda: delete(store, prefix, prefix=True), False),
        (lambda: store.put(prefix + "1-1", b"1"), True),
    ):
        comparison = not_put_since(prefix, (await store.list(prefix)).store_version)
        assert (await store.txn([comparison])).succeeded
        await change()
        assert (await store.txn([comparison])).succeeded is not is_put


async def test_only_one_of_many_concurrent_writes_succeeds(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url, timeout_s=5)
    seen = await store.put(prefix, b"n=1")
    swaps = [store.txn([mod_is(prefix, seen)], [Put(prefix, f"by {n}".encode())]) for n in range(20)]
    assert sum(result.succeeded for result in await asyncio.gather(*swaps)) == 1
    kv = await store.get(prefix)
    assert kv is not None
    assert kv.version == 2


async def test_a_bad_request_is_rejected(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    with pytest.raises(StoreRejected, match="duplicate key") as caught:
        await store.txn([], [Put(prefix, b"1"), Put(prefix, b"2")])
    assert etcd.url in str(caught.value)
    with pytest.raises(StoreRejected, match="key is not provided"):
        await store.put("", b"")


# Leases


async def test_an_expired_lease_deletes_its_keys(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    lease, ttl_s = await store.lease_grant(1)
    await store.put(prefix + "leased", b"1", lease=lease)
    await store.put(prefix + "plain", b"1")
    assert await store.lease_keepalive(lease) == ttl_s == 1
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        assert list_values(await read_events_until(watch, prefix + "leased")) == [(prefix + "leased", None)]
    assert await store.lease_keepalive(lease) == 0
    with pytest.raises(LeaseExpired):
        await store.put(prefix + "leased", b"1", lease=lease)
    await store.lease_revoke(lease)
    assert [kv.key for kv in (await store.list(prefix)).items] == [prefix + "plain"]


async def test_a_persistent_lease_is_renewed_until_it_is_closed(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url)
    granted: list[int] = []

    async def put(lease: int) -> None:
        granted.append(lease)
        if len(granted) == 1:
            raise StoreUnavailable("the first attempt fails")
        await store.put(prefix, b"1", lease=lease)

    kept = OpenLease(store, 2, put)
    assert not kept.is_alive
    async with kept:
        await until(lambda: len(granted) == 2)
        first, begun = kept.id, time.monotonic()
        assert granted == [first, first]
        while time.monotonic() < begun + 2.5:
            assert kept.is_alive
            assert 0 < kept.remaining_s <= 2
            await asyncio.sleep(0.05)
        kv = await store.get(prefix)
        assert kv is not None
        assert kv.lease == first == kept.id
    assert not kept.is_alive
    assert await store.get(prefix) is None


async def test_an_expired_lease_is_replaced_and_its_keys_are_put_again(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    async with proxy_to(etcd.url) as proxy:
        store, direct = connect(proxy.url), connect(etcd.url)
        granted: list[int] = []

        async def put(lease: int) -> None:
            await store.put(prefix, b"1", lease=lease)
            granted.append(lease)

        async with OpenLease(store, 1, put) as kept:
            await until(lambda: granted)
            async with open_watch(direct, prefix, await direct.list(prefix)) as watch:
                await proxy.cut()
                assert list_values(await read_events_until(watch, prefix)) == [(prefix, None)]
                assert not kept.is_alive
                assert kept.error is not None
                await proxy.open()
                assert list_values(await read_events_until(watch, prefix)) == [(prefix, b"1")]
            await until(lambda: len(set(granted)) > 1 and kept.id == granted[-1] and kept.error is None)


async def test_a_late_response_does_not_extend_a_lease(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    async with proxy_to(etcd.url) as proxy:
        store = connect(proxy.url, timeout_s=2)
        await store.get(prefix)
        proxy.delay_s = 0.2

        async def put(_: int) -> None:
            pass

        async with OpenLease(store, 1, put) as kept:
            await until(lambda: kept.is_alive)
            assert kept.remaining_s <= 1 - 0.2


# Watches


async def test_a_watch_delivers_the_events_after_a_listing_in_order(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url)
    await store.put(prefix + "before", b"0")
    listing = await store.list(prefix)
    await store.put(prefix + "a", b"1")
    await store.put(prefix + "a", b"2")
    async with open_watch(store, prefix, listing) as watch:
        await delete(store, prefix + "a")
        await store.put("/elsewhere" + prefix, b"")
        await store.put(prefix + "end", b"")
        events = await read_events_until(watch, prefix + "end")
        assert list_values(events) == [
            (prefix + "a", b"1"),
            (prefix + "a", b"2"),
            (prefix + "a", None),
            (prefix + "end", b""),
        ]
        revisions = [event.store_version for event in events]
        assert revisions == sorted(set(revisions))
        assert watch.unbroken_since is not None
        assert watch.error is None
    with pytest.raises(StopAsyncIteration):
        await anext(watch)


async def test_a_watch_without_a_listing_begins_with_the_existing_keys(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url)
    await store.put(prefix + "b", b"1")
    await store.put(prefix + "a", b"2")
    async with open_watch(store, prefix) as watch:
        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert list_values(batch) == [(prefix + "b", b"1"), (prefix + "a", b"2")]


async def test_the_events_of_a_transaction_arrive_together(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    await store.put(prefix + "gone", b"")
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        await store.txn([], [Put(prefix + "a", b"1"), Delete(prefix + "gone"), Put(prefix + "b", b"2")])
        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert sorted(list_values(batch), key=str) == sorted(
            [(prefix + "a", b"1"), (prefix + "gone", None), (prefix + "b", b"2")], key=str
        )


async def test_all_events_that_have_arrived_are_one_batch(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        last = [await store.put(f"{prefix}{i}", b"x") for i in range(20)][-1]
        await until(lambda: watch._store_version == last)
        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert [event.key for event in batch] == [f"{prefix}{i}" for i in range(20)]
        await store.put(prefix, b"more")
        await until(lambda: watch._store_version > last)
        await watch.close()
        with pytest.raises(StopAsyncIteration):
            await anext(watch)


async def test_a_cancelled_wait_loses_no_event(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    async with open_watch(store, prefix, await store.list(prefix)) as watch:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(watch), 0.05)
        await store.put(prefix, b"1")
        assert list_values(await read_events_until(watch, prefix)) == [(prefix, b"1")]


async def test_closing_the_store_ends_its_watches(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    waiting = asyncio.ensure_future(anext(open_watch(store, prefix, await store.list(prefix))))
    await asyncio.sleep(0)
    await store.close()
    with pytest.raises(StopAsyncIteration):
        await asyncio.wait_for(waiting, scale(30))
    with pytest.raises(StoreUnavailable, match="closed"):
        await store.get(prefix)


async def test_a_watch_continues_after_etcd_was_killed_and_loses_no_event(
    connect: StoreFactory, own_etcd: Etcd, prefix: str
) -> None:
    store = connect(own_etcd.url)
    watch = open_watch(store, prefix, await store.list(prefix))
    await store.put(prefix + "a", b"before")
    await read_events_until(watch, prefix + "a")
    before = watch.unbroken_since
    own_etcd.kill()
    await until(lambda: watch.unbroken_since is None)
    assert isinstance(watch.error, StoreUnavailable)
    # The connection is closed, so the request cannot have been sent.
    with pytest.raises(StoreUnavailable, match=own_etcd.url) as caught:
        await store.put(prefix + "b", b"lost")
    assert caught.value.was_not_sent
    own_etcd.start(wait=False)
    await put_when_available(store, prefix + "b", b"at once")
    await store.put(prefix + "b", b"again")
    await delete(store, prefix + "b")
    await store.put(prefix + "end", b"")
    assert list_values(await read_events_until(watch, prefix + "end")) == [
        (prefix + "b", b"at once"),
        (prefix + "b", b"again"),
        (prefix + "b", None),
        (prefix + "end", b""),
    ]
    assert watch.unbroken_since is not None
    assert before is not None
    assert watch.unbroken_since > before


async def test_a_watch_lists_again_after_a_compaction(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    async with proxy_to(etcd.url) as proxy:
        store, direct = connect(proxy.url), connect(etcd.url)
        for name in ("kept", "changed", "gone", "replaced"):
            await direct.put(prefix + name, b"old")
        watch = open_watch(store, prefix, await store.list(prefix))
        await direct.put(prefix + "seen", b"1")
        await read_events_until(watch, prefix + "seen")

        await proxy.cut()
        await direct.put(prefix + "changed", b"1")
        await delete(direct, prefix + "gone")
        await delete(direct, prefix + "replaced")
        await direct.put(prefix + "new", b"2")
        await direct.put(prefix + "replaced", b"3")
        last = await direct.put(prefix + "changed", b"4")
        etcd.call("kv/compaction", {"revision": str(last), "physical": True})
        await proxy.open()

        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert list_values(batch) == [
            (prefix + "new", b"2"),
            (prefix + "replaced", b"3"),
            (prefix + "changed", b"4"),
            (prefix + "gone", None),
        ]
        await direct.put(prefix + "end", b"")
        assert list_values(await read_events_until(watch, prefix + "end")) == [(prefix + "end", b"")]


async def test_a_watch_from_a_compacted_listing_delivers_the_difference(
    connect: StoreFactory, etcd: Etcd, prefix: str
) -> None:
    store = connect(etcd.url)
    await store.put(prefix + "gone", b"1")
    listing = await store.list(prefix)
    await delete(store, prefix + "gone")
    last = await store.put(prefix + "new", b"2")
    etcd.call("kv/compaction", {"revision": str(last)})
    async with open_watch(store, prefix, listing) as watch:
        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert list_values(batch) == [(prefix + "new", b"2"), (prefix + "gone", None)]


async def test_a_half_open_connection_is_detected(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    async with proxy_to(etcd.url) as proxy:
        store, direct = connect(proxy.url), connect(etcd.url)
        watch = open_watch(store, prefix, await store.list(prefix))
        watch.start()
        await until(lambda: watch.unbroken_since)
        proxy.hold()
        await direct.put(prefix + "a", b"1")
        await until(lambda: watch.unbroken_since is None)
        proxy.release()
        await direct.put(prefix + "b", b"2")
        assert list_values(await read_events_until(watch, prefix + "b")) == [
            (prefix + "a", b"1"),
            (prefix + "b", b"2"),
        ]


async def test_a_quiet_watch_is_synced_regularly(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    store = connect(etcd.url)
    watch = open_watch(store, prefix, await store.list(prefix))
    watch.start()
    await until(lambda: watch.unbroken_since)
    since = watch.unbroken_since
    assert since is not None
    await until(lambda: watch.synced_at is not None and watch.synced_at > since + 0.6)
    assert watch.unbroken_since == since


async def test_a_frozen_etcd_is_reported_as_unavailable(connect: StoreFactory, own_etcd: Etcd, prefix: str) -> None:
    store = connect(own_etcd.url)
    granted: list[int] = []

    async def put(lease: int) -> None:
        await store.put(prefix + "leased", b"1", lease=lease)
        granted.append(lease)

    listing = await store.list(prefix)
    async with OpenLease(store, 1, put) as kept, open_watch(store, prefix, listing) as watch:
        await read_events_until(watch, prefix + "leased")
        await until(lambda: granted)
        own_etcd.freeze()
        # etcd may still execute these requests after the thaw, so none of them may change the leased key.
        other = prefix + "other"
        calls = (
            store.get(prefix),
            store.list(prefix),
            store.put(other, b""),
            delete(store, other),
            delete(store, other, prefix=True),
            store.txn([absent(prefix)]),
            store.lease_grant(5),
            store.lease_keepalive(1),
            store.lease_revoke(1),
            store.status(),
        )
        for error in await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), scale(DEADLINE_S)):
            assert isinstance(error, StoreUnavailable)
            assert "no response in time" in str(error)
            assert own_etcd.url in str(error)
            assert not error.was_not_sent
        await until(lambda: not kept.is_alive and watch.unbroken_since is None)
        own_etcd.thaw()
        await until(lambda: kept.is_alive and kept.id == granted[-1])
        await put_when_available(store, prefix + "end", b"")
        events = await read_events_until(watch, prefix + "end")
        leased = [value for key, value in list_values(events) if key == prefix + "leased"]
        # The lease may have expired while etcd was frozen, or etcd may have read the waiting renewals in time.
        assert leased == [None, b"1"] * (len(granted) - 1)
        assert await store.get(prefix + "leased") is not None


@pytest.mark.parametrize("outgrown", [False, True])
async def test_a_watch_detects_that_etcd_lost_its_data(
    connect: StoreFactory, own_etcd: Etcd, prefix: str, outgrown: bool
) -> None:
    """`outgrown`: the new data reach a higher revision than the old data before the watch reconnects."""
    async with proxy_to(own_etcd.url) as proxy:
        store, direct = connect(proxy.url), connect(own_etcd.url)
        for name in ("a", "b"):
            await direct.put(prefix + name, b"old")
        listing = await store.list(prefix)
        watch = open_watch(store, prefix, listing)
        watch.start()
        await until(lambda: watch.unbroken_since)

        await proxy.cut()
        own_etcd.kill()
        shutil.rmtree(own_etcd.directory / "data")
        own_etcd.start()
        revision = await put_when_available(direct, prefix + "b", b"new")
        while outgrown and revision <= listing.store_version:
            revision = await direct.put("/other", b"")
        await proxy.open()

        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert list_values(batch) == [(prefix + "b", b"new"), (prefix + "a", None)]
        await direct.put(prefix + "end", b"")
        assert list_values(await read_events_until(watch, prefix + "end")) == [(prefix + "end", b"")]


# Status of a member


async def test_status_of_a_healthy_member(connect: StoreFactory, etcd: Etcd) -> None:
    status = await connect(etcd.url).status()
    assert status.store_version >= 1
    assert status.db_size > 0
    assert status.alarms == ()


NOSPACE = ("--quota-backend-bytes=2097152",)


async def test_a_full_database_rejects_writes_until_the_alarm_is_disarmed(
    connect: StoreFactory, own_etcd: Etcd, prefix: str
) -> None:
    own_etcd.argv += NOSPACE
    own_etcd.restart()
    store = connect(own_etcd.url, timeout_s=5)
    lease, ttl_s = await store.lease_grant(60)

    async def fill() -> None:
        for _ in range(500):
            await store.put(prefix + "fill", b"x" * 200_000)
            # etcd sees the new size only when it commits, every 100 ms.
            await asyncio.sleep(0.02)

    with pytest.raises(StoreRejected, match="database space exceeded") as caught:
        await fill()
    assert own_etcd.url in str(caught.value)
    with pytest.raises(StoreRejected, match="database space exceeded"):
        await store.txn([], [Put(prefix + "n", b"2")])
    # Reads and renewals still work.
    revision = (await store.list(prefix)).store_version
    assert await store.lease_keepalive(lease) == ttl_s
    status = await store.status()
    member = int(own_etcd.call("maintenance/status", {})["header"]["member_id"])
    assert [(alarm.member, alarm.kind) for alarm in status.alarms or ()] == [(member, "NOSPACE")]
    assert status.db_size > 1_500_000
    own_etcd.call("kv/compaction", {"revision": str(revision), "physical": True})
    own_etcd.call("maintenance/defragment", {})
    with pytest.raises(StoreRejected, match="database space exceeded"):
        await store.put(prefix + "n", b"2")
    own_etcd.call("maintenance/alarm", {"action": "DEACTIVATE", "memberID": str(member), "alarm": "NOSPACE"})
    await store.put(prefix + "n", b"2")
    assert (await store.status()).alarms == ()
