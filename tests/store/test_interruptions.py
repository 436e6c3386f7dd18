"""A leased key during interruptions of the connection to etcd: it stays or expires, and never changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

from tests.store.conftest import TEMPORARY_ERRORS, OpenLease, StoreFactory
from tests.support.etcd import Etcd
from tests.support.proxy import Proxy, http_answer, proxy_to
from tests.support.waiting import until
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.operations import KeyValue

TTL_S = 8
"""Much longer than the short interruptions, which take longer on a busy machine."""
VALUE = b'{"instance": "a1"}'
PERIOD_S = 0.03
OBSERVER_TIMEOUT_S = 10.0

Interruption = Callable[[Proxy], Awaitable[None]]


def cut(seconds: float) -> Interruption:
    async def interrupt(proxy: Proxy) -> None:
        await proxy.cut()
        await asyncio.sleep(seconds)
        await proxy.open()

    return interrupt


def half_open(seconds: float) -> Interruption:
    async def interrupt(proxy: Proxy) -> None:
        proxy.hold()
        await asyncio.sleep(seconds)
        proxy.release()

    return interrupt


def late(seconds: float, each_s: float) -> Interruption:
    async def interrupt(proxy: Proxy) -> None:
        proxy.delay_s = each_s
        await asyncio.sleep(seconds)
        proxy.delay_s = 0

    return interrupt


def answers(seconds: float, name: str) -> Interruption:
    async def interrupt(proxy: Proxy) -> None:
        await proxy.say(http_answer(*TEMPORARY_ERRORS[name]))
        await asyncio.sleep(seconds)
        await proxy.cut()
        proxy.answer = b""
        await proxy.open()

    return interrupt


# They begin when half of the TTL is left, and are shorter than that: the lease must not expire.
SHORT: dict[str, Interruption] = {
    "cut 1 s": cut(1),
    "cut 2 s": cut(2),
    "half-open 1.5 s": half_open(1.5),
    # Each response is late, but there is time for two renewals.
    "1 s late": late(8, 1.0),
    # etcd reads every renewal, but the responses arrive after the timeout.
    "2 s late": late(8, 2.0),
    **{f"{name} 2 s": answers(2, name) for name in ("500 text", "503 html", "503 json", "500 unknown code")},
}
LONG: dict[str, Interruption] = {
    "cut 8 s": cut(TTL_S),
    "half-open 8 s": half_open(TTL_S),
    **{f"{name} 8 s": answers(TTL_S, name) for name in ("500 text", "400 text", "200 html", "500 unknown code")},
}


class ObservedLease:
    """A lease with one key, behind a proxy, and what another client reads of the key."""

    def __init__(self, store: Store, key: str) -> None:
        self.store, self.key = store, key
        self.lease = OpenLease(store, TTL_S, self._put)
        self.leases: list[int] = []
        self.seen: set[bytes | None] = set()
        self.errors: set[type[Exception]] = set()
        self.broken_promises = 0
        self.watched = False
        self.now: KeyValue | None = None

    async def _put(self, lease: int) -> None:
        await self.store.put(self.key, VALUE, lease=lease)
        self.leases.append(lease)

    @property
    def promised(self) -> int:
        """The lease that certainly keeps the key, or 0."""
        return self.lease.id if self.lease.is_alive and self.leases[-1:] == [self.lease.id] else 0

    def record(self, kv: KeyValue | None, before: int) -> None:
        """`before`: the value of `promised` before the key was read."""
        self.now = kv
        if not self.watched:
            return
        self.seen.add(kv.value if kv else None)
        # A lease that was promised before and after the read was also promised during it.
        if kv is None and before and before == self.promised:
            self.broken_promises += 1
        if self.lease.error is not None:
            self.errors.add(type(self.lease.error))

    async def wait_until_renewed(self) -> None:
        """Wait until the key exists with the present lease and there is no error."""
        self.now = None
        await until(lambda: self.now and self.now.lease == self.promised and self.lease.error is None, 60)


async def observe(store: Store, prefix: str, every: Sequence[ObservedLease]) -> None:
    """Read all keys regularly. One observer for all leases is a smaller load than one for each."""
    while True:
        before = [kept.promised for kept in every]
        found = {kv.key: kv for kv in (await store.list(prefix)).items}
        for kept, promised in zip(every, before, strict=True):
            kept.record(found.get(kept.key), promised)
        await asyncio.sleep(PERIOD_S)


async def through(interrupt: Interruption, proxy: Proxy, kept: ObservedLease) -> None:
    """Interrupt the connection at the worst moment: when half of the TTL is left, just before the renewal."""
    async with kept.lease:
        await kept.wait_until_renewed()
        kept.watched = True
        await until(lambda: kept.lease.remaining_s <= TTL_S * 0.55)
        await interrupt(proxy)
        await kept.wait_until_renewed()
        kept.watched = False


async def test_a_lease_survives_short_interruptions(connect: StoreFactory, etcd: Etcd, prefix: str) -> None:
    """All interruptions run concurrently, because each one mostly waits."""
    interruptions = {**SHORT, **LONG}
    async with AsyncExitStack() as open_ones:
        proxies = [await open_ones.enter_async_context(proxy_to(etcd.url)) for _ in interruptions]
        found = [
            ObservedLease(connect(p.url, timeout_s=2.0), prefix + n)
            for n, p in zip(interruptions, proxies, strict=True)
        ]
        looking = asyncio.ensure_future(observe(connect(etcd.url, timeout_s=OBSERVER_TIMEOUT_S), prefix, found))
        going = asyncio.gather(*(through(*each) for each in zip(interruptions.values(), proxies, found, strict=True)))
        try:
            await asyncio.wait({looking, going}, return_when=asyncio.FIRST_COMPLETED)
            assert not looking.done(), looking.exception()
            await going
        finally:
            looking.cancel()
            going.cancel()
            await asyncio.gather(looking, going, return_exceptions=True)
    for name, kept in zip(interruptions, found, strict=True):
        assert kept.broken_promises == 0, name
        if name in SHORT:
            assert (len(kept.leases), kept.seen) == (1, {VALUE}), name
            assert kept.errors <= {StoreUnavailable}, name
        else:
            # The key was absent for a while, and then put again with another lease.
            assert (len(kept.leases), kept.seen) == (2, {VALUE, None}), name
            assert kept.errors == {StoreUnavailable}, name
