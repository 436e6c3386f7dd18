"""A lease that is renewed in the background, and replaced if it expires."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store
from yrnode.store.operations import StartTask
from yrnode.util.timing import Backoff

_log = logging.getLogger(__name__)
_MIN_RETRY_DELAY_S = 0.05
_MIN_DELAY_PER_TTL = 1 / 20
"""The shortest delay between retries shortly before the lease expires, as a part of its time to live."""


class PersistentLease:
    """A lease with a time to live of `ttl_s` seconds, which exists until it is closed.

    `on_grant(lease)` puts the leased keys. It is awaited for the first lease and for each one that replaces an
    expired lease, and repeated until it succeeds. Renewals do not wait for it. Errors are not raised: see `is_alive`,
    `remaining_s` and `error`.
    """

    def __init__(self, store: Store, ttl_s: int, on_grant: Callable[[int], Awaitable[object]]) -> None:
        self._store = store
        self._ttl_s = ttl_s
        self._on_grant = on_grant
        self._expires_at = 0.0
        self._renewal: asyncio.Task[None] | None = None
        self._grant: asyncio.Task[None] | None = None
        self.id = 0
        self.error: Exception | None = None

    @property
    def remaining_s(self) -> float:
        """The seconds for which etcd will certainly keep the lease. It may keep it longer."""
        return max(self._expires_at - time.monotonic(), 0.0)

    @property
    def is_alive(self) -> bool:
        """Whether the lease certainly exists. If false, etcd may still have the keys."""
        return self.remaining_s > 0

    def start(self, start_task: StartTask) -> None:
        """Create the lease as soon as etcd answers, and renew it from then on."""
        self._renewal = start_task("lease", self._run)

    async def close(self, *, revoke: bool = True) -> None:
        """Stop renewing. With `revoke` etcd deletes the leased keys now if it is reachable, otherwise after the
        TTL."""
        tasks = {task for task in (self._renewal, self._grant) if task is not None}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        lease = self.id
        self.id = 0
        self._expires_at = 0.0
        if revoke and lease:
            try:
                await self._store.lease_revoke(lease)
            except StoreError as error:
                self.error = error

    async def _run(self) -> None:
        backoff = Backoff(_MIN_RETRY_DELAY_S, self._ttl_s / 4, jitter=0.5)
        while True:
            try:
                await self._renew()
                self.error = None
                backoff.reset()
                # Half of the remaining time, not of the TTL: a late response has used up a part of it.
                delay_s = self.remaining_s / 2
            except Exception as error:
                self.error = error
                if not isinstance(error, StoreError):
                    _log.exception("lease renewal failed; retrying")
                delay_s = backoff.next_s()
                if self.is_alive:
                    # Retry before the lease expires.
                    delay_s = min(delay_s, max(self.remaining_s / 2, self._ttl_s * _MIN_DELAY_PER_TTL))
            await asyncio.sleep(delay_s)

    async def _renew(self) -> None:
        """Renew the lease, or create one if there is none."""
        sent_at = time.monotonic()
        if self.id:
            ttl_s = await self._store.lease_keepalive(self.id)
            if ttl_s > 0:
                self._expires_at = sent_at + ttl_s
                return
            self.id = 0
            self._expires_at = 0.0
            sent_at = time.monotonic()
        self.id, ttl_s = await self._store.lease_grant(self._ttl_s)
        self._expires_at = sent_at + ttl_s
        if self._grant is not None:
            self._grant.cancel()
        self._grant = asyncio.ensure_future(self._put_keys(self.id))

    async def _put_keys(self, lease: int) -> None:
        backoff = Backoff(_MIN_RETRY_DELAY_S, self._ttl_s / 4, jitter=0.5)
        while True:
            try:
                await self._on_grant(lease)
                return
            except Exception as error:
                self.error = error
                if not isinstance(error, StoreError):
                    _log.exception("putting the keys of a new lease failed; retrying")
            await asyncio.sleep(backoff.next_s())
