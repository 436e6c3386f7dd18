"""Limit how many requests are sent again at once after a fault.

Up to `max_resuming` replays hold a permit at a time. Suspects (see `quarantine.py`) get theirs in batches, and a
batch excludes all other permits, so that a crash points to it. A file lock extends this to all processes.
"""

from __future__ import annotations

import asyncio
import fcntl
import math
from contextlib import ExitStack
from dataclasses import dataclass, field

from yrnode.relay.protocol.messages import RelaySettings
from yrnode.relay.quarantine import Quarantine, QuarantineState

BATCHES = 8
"""The number of batches into which the suspects of a crash are divided.

Up to this many suspects are thus sent one by one, which saves a crash.
"""
LOCK_PERIOD_S = 0.05


@dataclass
class Permit:
    """Allows one request to be sent again, until it makes progress or fails. A new `Permit` is not held yet."""

    is_held: bool = False
    batch_size: int = 0
    """How many suspects are sent together. It is 0 for other requests, and after the release."""
    resources: ExitStack = field(default_factory=ExitStack)

    def release(self) -> None:
        self.is_held = False
        self.batch_size = 0
        self.resources.close()


@dataclass(eq=False)
class _Suspect:
    fingerprint: str
    permit: Permit
    admitted: asyncio.Event = field(default_factory=asyncio.Event)
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class Permits:
    """Hands out the permits of one process. The caller releases a permit also if its wait is cancelled."""

    def __init__(self, settings: RelaySettings, quarantine: Quarantine) -> None:
        self._settings = settings
        self._quarantine = quarantine
        self._replays = asyncio.Semaphore(settings.divide(settings.max_resuming))
        self._suspects: list[_Suspect] = []
        self._search: asyncio.Task[None] | None = None

    async def acquire_for_replay(self, permit: Permit) -> None:
        await self._replays.acquire()
        permit.resources.callback(self._replays.release)
        await self._lock(permit.resources, fcntl.LOCK_SH)
        permit.is_held = True

    async def acquire_for_suspect(self, permit: Permit, fingerprint: str) -> None:
        """Acquire the permit when the suspect's batch begins, or once a copy of it has been cleared or blocked."""
        suspect = _Suspect(fingerprint, permit)
        permit.resources.callback(suspect.finished.set)
        self._suspects.append(suspect)
        if self._search is None or self._search.done():
            self._search = asyncio.create_task(self._run_batches())
        await suspect.admitted.wait()
        permit.is_held = True

    async def _run_batches(self) -> None:
        size = 1
        while self._suspects:
            # In this pause further suspects arrive, and replays and other processes can take the lock.
            await asyncio.sleep(LOCK_PERIOD_S)
            with ExitStack() as resources:
                await self._lock(resources, fcntl.LOCK_EX)
                self._dismiss_settled()
                size = max(size, self._compute_batch_size())
                await self._run_batch(self._select_batch(size))

    def _dismiss_settled(self) -> None:
        """Remove the requests that have left or are no longer suspected."""
        for suspect in self._suspects:
            if suspect.finished.is_set() or not self._quarantine.get_state(suspect.fingerprint).is_suspected:
                suspect.admitted.set()
        self._suspects = [suspect for suspect in self._suspects if not suspect.admitted.is_set()]

    def _compute_batch_size(self) -> int:
        requests = len({suspect.fingerprint for suspect in self._suspects})
        return min(math.ceil(requests / self._settings.divide(BATCHES)), self._settings.max_resuming)

    def _select_batch(self, size: int) -> list[_Suspect]:
        """Select the next batch, with one copy of each request.

        Isolated requests come last and alone, because one of them is probably the poison request.
        """
        distinct = {
            suspect.fingerprint: suspect
            for suspect in self._suspects
            if self._quarantine.get_state(suspect.fingerprint) is QuarantineState.SUSPECT
        }
        return list(distinct.values())[:size] or self._suspects[:1]

    async def _run_batch(self, batch: list[_Suspect]) -> None:
        for suspect in batch:
            self._suspects.remove(suspect)
            suspect.permit.batch_size = len(batch)
            suspect.admitted.set()
        for suspect in batch:
            await suspect.finished.wait()

    async def _lock(self, resources: ExitStack, mode: int) -> None:
        path = f"{self._settings.run_dir}/permits.lock"
        file = resources.enter_context(open(path, "a"))  # noqa: ASYNC230, SIM115  run_dir is local
        while True:
            try:
                return fcntl.flock(file, mode | fcntl.LOCK_NB)
            except BlockingIOError:
                await asyncio.sleep(LOCK_PERIOD_S)
