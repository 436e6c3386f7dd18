"""Both clients continue through the other members if one of three is lost."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.store.conftest import NODE_USER, OpenLease, StoreFactory, open_watch, read_events_until
from tests.support.etcd import Etcd, enable_auth
from tests.support.waiting import scale, until
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.operations import Put, absent

ROUNDS = 20


def leader_of(etcds: list[Etcd]) -> Etcd:
    for etcd in etcds:
        status = etcd.call("maintenance/status", {})
        if status.get("leader") == status["header"]["member_id"]:
            return etcd
    raise AssertionError("no member leads")


async def write(store: Store, key: str, value: bytes) -> int:
    """Repeat a put until it succeeds. Return the number of failures."""
    deadline = time.monotonic() + scale(30)
    for failures in range(100):
        try:
            await store.put(key, value)
        except StoreUnavailable:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.05)
        else:
            return failures
    raise AssertionError("too many failures")


@pytest.mark.parametrize(
    ("fault", "credentials"), [("kill", NODE_USER), ("freeze", NO_CREDENTIALS)], ids=["kill-user", "freeze"]
)
async def test_requests_and_watches_continue_without_the_leader(
    connect: StoreFactory, own_etcds: list[Etcd], prefix: str, fault: str, credentials: Credentials
) -> None:
    # With users, etcd 3.5.28 and later show their status only after a login.
    leader = leader_of(own_etcds)
    if credentials.user:
        enable_auth(own_etcds[0].call, prefix)
    urls = [etcd.url for etcd in own_etcds]
    # The leader is the preferred endpoint, also for the watch.
    ours = [leader.url, *(url for url in urls if url != leader.url)]
    store = connect(*ours, timeout_s=3.0, credentials=credentials)
    granted: list[int] = []

    async def put(lease: int) -> None:
        granted.append(lease)
        await store.put(prefix + "leased", b"1", lease=lease)

    listing = await store.list(prefix)
    async with OpenLease(store, 10, put) as kept, open_watch(store, prefix, listing) as watch:
        await read_events_until(watch, prefix + "leased")
        leader.kill() if fault == "kill" else leader.freeze()
        await write(store, prefix + "after", b"1")
        await read_events_until(watch, prefix + "after")
        # The lost member is no longer tried first.
        for n in range(ROUNDS):
            assert (await store.txn([absent(f"{prefix}n{n}")], [Put(f"{prefix}n{n}", b"1")])).succeeded
        await read_events_until(watch, f"{prefix}n{ROUNDS - 1}")
        await until(lambda: kept.error is None and watch.unbroken_since is not None)
        # The write is repeated with the same lease if the leader has failed before it answered.
        assert len(set(granted)) == 1
        kv = await store.get(prefix + "leased")
        assert kv is not None
        assert kv.lease == kept.id == granted[0]
        if fault == "kill":
            leader.start(wait=False)
        else:
            leader.thaw()
        await write(store, prefix + "end", b"1")
        await read_events_until(watch, prefix + "end")


async def test_a_watch_continues_when_the_quorum_returns(
    connect: StoreFactory, own_etcds: list[Etcd], prefix: str
) -> None:
    store = connect(*(etcd.url for etcd in own_etcds))
    watch = open_watch(store, prefix, await store.list(prefix))
    await store.put(prefix + "a", b"1")
    await read_events_until(watch, prefix + "a")
    own_etcds[0].kill()
    own_etcds[1].kill()
    await until(lambda: watch.unbroken_since is None)
    with pytest.raises(StoreUnavailable):
        await store.get(prefix + "a")
    own_etcds[1].start(wait=False)
    await write(store, prefix + "b", b"2")
    await read_events_until(watch, prefix + "b")
