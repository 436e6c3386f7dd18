"""The client of etcd, for both transports: HTTP and gRPC carry the same requests and responses."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Sequence
from dataclasses import replace
from typing import TypeVar

from yrnode.store import wire
from yrnode.store.errors import HistoryCompacted, LeaseExpired, StoreError, StoreUnavailable
from yrnode.store.operations import Alarm, Compare, KeyValue, Listing, Op, Status, TxnResult
from yrnode.store.transport import EtcdTransport, WatchStream
from yrnode.util.failure_counts import ABANDONED_S, FailureCounter

T = TypeVar("T")
REQUESTS = "requests"
"""The only subject of `Store.failures`."""


class Store:
    """A client of etcd: keys with store versions, leases, transactions and watches. For use on one event loop.

    Reads are linearizable. Every call ends within its timeout and raises only StoreUnavailable or StoreRejected. A
    write whose response was lost is never repeated.
    """

    def __init__(self, transport: EtcdTransport) -> None:
        self._transport = transport
        self.failures = FailureCounter(ABANDONED_S)
        """The failed requests, except for the status and the alarms, which a user of etcd may have no right to
        read."""

    async def _observe(self, request: Awaitable[T]) -> T:
        """Count the result here, because most callers only try again."""
        try:
            result = await request
        except (LeaseExpired, HistoryCompacted):
            # A healthy etcd gives these answers too.
            raise
        except StoreError as e:
            self.failures.add(REQUESTS, e)
            raise
        self.failures.end(REQUESTS)
        return result

    def set_suspended(self, suspended: bool) -> None:
        """Suspend or resume the client.

        While it is suspended, every call raises StoreUnavailable and sends nothing.
        """
        self._transport.suspended = suspended

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Use these from now on. A watch at another one ends with its next probe."""
        self._transport.set_endpoints(endpoints)

    async def get(self, key: str, *, keys_only: bool = False, store_version: int = 0) -> KeyValue | None:
        """Read a key. Return None if it does not exist.

        `keys_only` leaves out the value, which may be large. `store_version`: as for `list`.
        """
        request = wire.get(key, keys_only=keys_only, store_version=store_version)
        return await self._observe(self._transport.call(request, idempotent=True))

    async def list(self, prefix: str, *, store_version: int = 0) -> Listing:
        """Read all keys under a prefix, now or at an earlier store version (HistoryCompacted if etcd does not have
        it)."""
        return await self._observe(self._transport.call(wire.listing(prefix, store_version), idempotent=True))

    async def put(self, key: str, value: bytes, *, lease: int = 0) -> int:
        """Put a key and return the store version. Raises LeaseExpired if the lease does not exist."""
        return await self._observe(self._transport.call(wire.put(key, value, lease)))

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Op] = (), otherwise: Sequence[Op] = ()
    ) -> TxnResult:
        """Execute `then` if every comparison holds, and `otherwise` if not, in one step."""
        return await self._observe(self._transport.call(wire.txn(compares, then, otherwise)))

    async def lease_grant(self, ttl_s: int) -> tuple[int, float]:
        """Create a lease. Return its ID and its time to live in seconds, which etcd may have increased."""
        # A repeated request may leave a second lease without keys, which expires by itself.
        return await self._observe(self._transport.call(wire.grant(ttl_s), idempotent=True))

    async def lease_keepalive(self, lease: int) -> float:
        """Renew a lease. Return its time to live in seconds, or 0 if the lease has expired."""
        return await self._observe(self._transport.call(wire.keepalive(lease), idempotent=True))

    async def lease_revoke(self, lease: int) -> None:
        """Delete a lease and its keys, if it still exists."""
        with contextlib.suppress(LeaseExpired):
            await self._observe(self._transport.call(wire.revoke(lease), idempotent=True))

    async def status(self) -> Status:
        """Read the size of the database and the alarms."""
        half_s = self._transport.timeout_s / 2
        status = await self._transport.call(wire.status(), idempotent=True, timeout_s=half_s)
        with contextlib.suppress(StoreUnavailable):
            alarms = await self._transport.call(wire.alarms(), idempotent=True, timeout_s=half_s)
            return replace(status, alarms=alarms)
        return status

    async def alarms(self) -> tuple[Alarm, ...]:
        """Read the alarms of all members, which needs a quorum."""
        return await self._transport.call(wire.alarms(), idempotent=True)

    async def stream(self, prefix: str, store_version: int) -> WatchStream:
        """Open one watch connection for the events from this store version on. `Watch` reconnects after errors."""
        return await self._observe(self._transport.open_watch(wire.watch(prefix, store_version)))

    async def close(self) -> None:
        """Close all connections, which ends all watches. Leases stay until they expire."""
        await self._transport.close()
