"""A watch of many keys does not read them all when it is idle or reconnects, and still misses no change."""

import asyncio
import contextlib
import shutil

import pytest

from tests.store.conftest import open_watch
from tests.store.test_contract import list_values
from tests.support.proxy import proxy_to
from tests.support.waiting import scale, until
from yrnode.store import wire
from yrnode.store.errors import StoreUnavailable
from yrnode.store.operations import Put
from yrnode.store.watch import MANY_KEYS


async def fill(store, prefix, value):
    """Write more than `MANY_KEYS` keys, always at the same store versions."""
    for block in range(3):
        await store.txn([], [Put(f"{prefix}{block}-{number}", value) for number in range(MANY_KEYS // 2)])


@pytest.fixture
def calls(monkeypatch):
    """The names of the requests that are built."""
    names = []
    for name in ("listing", "fingerprint", "read_store_version"):
        build = getattr(wire, name)
        monkeypatch.setattr(wire, name, lambda *args, name=name, build=build: names.append(name) or build(*args))
    return names


@contextlib.asynccontextmanager
async def watching(connect, etcd, prefix):
    async with proxy_to(etcd.url) as proxy:
        store, direct = connect(proxy.url), connect(etcd.url)
        await fill(direct, prefix, b"old")
        watch = open_watch(store, prefix, await store.list(prefix))
        watch.start()
        await until(lambda: watch.unbroken_since)
        yield proxy, direct, watch
        await watch.close()


async def test_an_idle_watch_and_a_reconnect_read_only_a_few_keys(connect, own_etcd, prefix, calls):
    async with watching(connect, own_etcd, prefix) as (proxy, direct, watch):
        await proxy.cut()
        await until(lambda: not watch.unbroken_since)
        await direct.put(prefix + "missed", b"1")
        await proxy.open()
        assert list_values(await asyncio.wait_for(anext(watch), scale(30))) == [(prefix + "missed", b"1")]
        await direct.put("/elsewhere", b"")
        count = len(calls)
        await until(lambda: calls[count:].count("read_store_version") >= 5)
        assert calls.count("listing") == 1
        assert 1 <= calls[count:].count("fingerprint") <= 2


async def test_another_history_with_the_same_store_version_is_detected(connect, own_etcd, prefix):
    async with watching(connect, own_etcd, prefix) as (proxy, direct, watch):
        await proxy.cut()
        own_etcd.kill()
        shutil.rmtree(own_etcd.directory / "data")
        own_etcd.start()
        await until(lambda: is_available(direct))
        await fill(direct, prefix, b"new")
        await proxy.open()
        batch = await asyncio.wait_for(anext(watch), scale(30))
        assert [value for _, value in list_values(batch)] == [b"new"] * (3 * (MANY_KEYS // 2))


async def is_available(store):
    with contextlib.suppress(StoreUnavailable):
        return await store.get("/any") is None
    return False
