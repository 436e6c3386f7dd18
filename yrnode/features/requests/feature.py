"""The usage in the daemon: it stores the relay's ledgers, and copies the entries to other nodes."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator

from yrnode.features.requests.log_takeover import LogTakeover
from yrnode.features.requests.node_usage import convert_ledgers, list_models
from yrnode.features.requests.usage_copies import UsageCopies, list_keepers, list_relay_nodes
from yrnode.features.requests.usage_database import (
    DamagedDatabase,
    DatabaseError,
    has_database,
    open_database,
    replace_damaged,
)
from yrnode.features.requests.usage_entries import DamagedEntry
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.node import background
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.ledger import read_ledgers, remove_ledger
from yrnode.store.errors import StoreError
from yrnode.util.failure_counts import DROPS, FAILURES
from yrnode.util.moments import DAY_S
from yrnode.util.scheduling import DAEMON_OFFSET_S, wait_turn
from yrnode.util.timing import run_with_timeout

PERIOD_S = 10.0
CATCH_UP_PERIOD_S = 5.0
"""etcd keeps each batch in its history for an hour. At this pace, a sender adds at most 250 MB for a new keeper."""
CHECK_PERIOD_S = DAY_S
CLOSE_TIMEOUT_S = 2.0


class UsageFeature(DaemonFeature):
    name = "usage"

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._node = context.state.node_name
        self._copies = UsageCopies(context.store, context.keys.usage, self._node, context.state_dir)
        self._has_database = False
        self._is_recording = False
        self._check_at = 0.0
        """When the whole database is checked next, as monotonic time."""
        self._is_stored = asyncio.Event()
        # Each step has its own task, because `log_dir` or etcd may not respond.
        self._tasks = [
            background.start_periodic_task("usage", self.store_usage, PERIOD_S),
            background.start_task("usage of the access log", self._follow_log),
            background.start_task("usage copies", self._copy_entries),
        ]

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks)
        with contextlib.suppress(asyncio.TimeoutError):
            await run_with_timeout(self._finish(), CLOSE_TIMEOUT_S)

    async def _finish(self) -> None:
        """Store and send the last requests, since this node may never return."""
        self._check_at = time.monotonic() + CHECK_PERIOD_S
        await self.store_usage()
        await self.exchange_copies(is_final=True)

    @contextlib.contextmanager
    def _attempt(self, subject: str) -> Iterator[None]:
        """Count a failure, of which the status reports a series. Nothing is lost, because the step is repeated."""
        try:
            with FAILURES.attempt(subject, OSError, DatabaseError, DamagedEntry):
                yield
        except (DamagedDatabase, DamagedEntry):
            self._check_at = 0.0
        except (OSError, DatabaseError):
            pass

    async def store_usage(self) -> None:
        cluster = self._context.library.get_running_cluster()
        is_needed = self._node in (*list_relay_nodes(cluster), *list_keepers(cluster))
        with self._attempt("store the usage"):
            if time.monotonic() >= self._check_at:
                if damage := await asyncio.to_thread(self._repair_database):
                    self._context.events.emit("yrnode", EventType.STATE_FILE_PROBLEM, Cause(Reason.LEFTOVERS, damage))
                    DROPS.add("damaged files of the usage", damage)
                self._check_at = time.monotonic() + CHECK_PERIOD_S
            await asyncio.to_thread(self._store_ledgers, is_needed)
        self._is_stored.set()

    def _repair_database(self) -> str:
        """Check the database. Replace a damaged one, and return the report of that."""
        state_dir = self._context.state_dir
        try:
            if has_database(state_dir):
                with open_database(state_dir) as database:
                    database.check()
        except DamagedDatabase as e:
            aside = replace_damaged(state_dir)
            return f"{e}; it is now {aside.name}, and the rest of the usage comes from other nodes or from a backup"
        return ""

    def _store_ledgers(self, is_needed: bool) -> None:
        run_dir, state_dir = self._context.run_dir, self._context.state_dir
        ledgers = read_ledgers(run_dir, state_dir)
        self._is_recording = not all(ledger.has_ended for ledger in ledgers)
        if ledgers or is_needed:
            with open_database(state_dir, create=True) as database, database.transaction():
                database.merge(convert_ledgers(ledgers, self._node))
        self._has_database = has_database(state_dir)
        for ledger in ledgers:
            if ledger.has_ended:
                remove_ledger(run_dir, state_dir, ledger.name)

    async def _follow_log(self) -> None:
        await self._is_stored.wait()
        while True:
            await self.take_over_log()
            await wait_turn(PERIOD_S)

    async def take_over_log(self) -> None:
        if self._has_database:
            with self._attempt("store the usage of the access log"):
                await asyncio.to_thread(self._store_log, list_models(self._context.library.get_running_cluster()))

    def _store_log(self, models: list[str]) -> None:
        with open_database(self._context.state_dir) as database:
            own = database.read_id()
            takeover = LogTakeover(self._node, models, database.list_taken_files())
        try:
            takeover.read(self._context.log_dir / access_log.DIRECTORY)
        except OSError:
            # The watch of the access log reports this.
            return
        if takeover.files and takeover.files != takeover.taken:
            with open_database(self._context.state_dir) as database, database.transaction():
                if database.read_id() == own:
                    database.merge(takeover.list_entries(database))
                    database.replace_taken_files(takeover.files.values())

    async def _copy_entries(self) -> None:
        await self._is_stored.wait()
        while True:
            has_more = await self.exchange_copies()
            # The offset lets each turn follow one of `store_usage`.
            await (asyncio.sleep(CATCH_UP_PERIOD_S) if has_more else wait_turn(PERIOD_S, DAEMON_OFFSET_S + 1))

    async def exchange_copies(self, *, is_final: bool = False) -> bool:
        """Return whether further batches are waiting."""
        cluster = self._context.library.get_running_cluster()
        keepers = list_keepers(cluster)
        if self._has_database and keepers and len(cluster.nodes) > 1:
            # Other problems report an etcd that fails.
            with contextlib.suppress(StoreError), self._attempt("copy the usage between the nodes"):
                is_recording = self._is_recording
                return await self._copies.exchange(
                    keepers, cluster.nodes, is_recording=is_recording, is_final=is_final
                )
        return False


FEATURE = UsageFeature
