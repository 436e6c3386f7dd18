"""Copy each node's entries to the keepers, through etcd. README.md has the design.

Below the prefix, `receipts/KEEPER` has the position up to which a keeper has the database of each node, and
`batches/KEEPER/NODE` has the next changes of that node until the keeper has stored them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_etcd_nodes
from yrnode.features.requests.usage_database import Sender, UsageDatabase, open_database
from yrnode.features.requests.usage_entries import UsageEntry, is_intact
from yrnode.model.formats import FORMAT
from yrnode.store.etcd import Store
from yrnode.store.operations import Delete, KeyValue, Put, mod_is

KEEPERS = 3
BATCH_BYTES = 256 * 1024
BYTES_PER_S = 500
"""A node pauses after a batch, unless a keeper has to catch up. etcd keeps each value in its history for an hour."""
HEARTBEAT_S = 600.0
"""While a relay runs, its node sends a batch at least this often, so that the age of a copy is known."""


class Receipts(msgspec.Struct):
    format: int
    positions: dict[str, tuple[str, int]]
    """By node: the ID of its database, and the position up to which the keeper has that."""


class Batch(msgspec.Struct):
    """The changes of a database behind the position `after`. `sender` is the state that a keeper then has."""

    format: int
    sender: Sender
    after: int
    is_last: bool
    entries: list[UsageEntry]


Message = TypeVar("Message", Receipts, Batch)


def list_relay_nodes(cluster: Cluster) -> tuple[str, ...]:
    return cluster.router.all_nodes if cluster.router and cluster.router.relay else ()


def list_keepers(cluster: Cluster) -> list[str]:
    """Return the nodes that keep the usage of the whole cluster. Those with a relay or etcd are the least changed."""
    relays = list_relay_nodes(cluster)
    preferred = dict.fromkeys([*sorted(relays), *sorted(list_etcd_nodes(cluster)), *sorted(cluster.active_nodes)])
    return list(dict.fromkeys([*preferred, *sorted(cluster.nodes)]))[:KEEPERS] if relays else []


def _decode(kind: type[Message], kv: KeyValue) -> Message | None:
    try:
        message = msgspec.json.decode(kv.value, type=kind)
    except (msgspec.DecodeError, UnicodeError):
        return None
    return message if message.format <= FORMAT else None


class UsageCopies:
    """This node's part in the copying. Its methods may raise a StoreError or a DatabaseError."""

    def __init__(self, store: Store, prefix: str, node: str, state_dir: Path) -> None:
        self._store = store
        self._prefix = prefix
        self._node = node
        self._state_dir = state_dir
        self._paused_until: dict[str, float] = {}
        self._last_sent: dict[str, tuple[Sender, float]] = {}
        """By keeper: the state in the last batch, and its monotonic time."""

    async def exchange(
        self, keepers: Sequence[str], nodes: Collection[str], *, is_recording: bool, is_final: bool = False
    ) -> bool:
        """Receive and send one batch for each keeper, and return whether more are waiting.

        `is_recording`: whether this node's relay runs. `is_final`: whether the daemon ends, and so cannot wait.
        """
        listing = await self._store.list(f"{self._prefix}receipts/")
        receipts = {kv.key.removeprefix(listing.prefix): kv for kv in listing.items}
        has_more = False
        if self._node in keepers and not is_final:
            has_more = await self._receive(receipts.get(self._node), nodes)
        for keeper, kv in receipts.items():
            if keeper not in keepers:
                await self._store.txn([], [Delete(kv.key), Delete(self._name_batch(keeper, ""), prefix=True)])
            elif keeper != self._node and (known := _decode(Receipts, kv)):
                has_more |= await self._send(keeper, known, is_recording=is_recording, is_final=is_final)
        return has_more

    def _name_batch(self, keeper: str, node: str) -> str:
        return f"{self._prefix}batches/{keeper}/{node}"

    async def _receive(self, published: KeyValue | None, nodes: Collection[str]) -> bool:
        waiting = (await self._store.list(self._name_batch(self._node, ""))).items
        batches, senders = await asyncio.to_thread(self._store_batches, waiting, nodes)
        positions = {sender.node: (sender.database, sender.position) for sender in senders}
        receipts = msgspec.json.encode(Receipts(FORMAT, positions), order="sorted")
        if published is None or published.value != receipts:
            await self._store.txn([], [Put(f"{self._prefix}receipts/{self._node}", receipts)])
        for kv in waiting:
            await self._store.txn([mod_is(kv.key, kv.mod_revision)], [Delete(kv.key)])
        return not all(batch.is_last for batch in batches)

    def _store_batches(self, waiting: Iterable[KeyValue], nodes: Collection[str]) -> tuple[list[Batch], list[Sender]]:
        batches = [batch for kv in waiting if (batch := _decode(Batch, kv))]
        with open_database(self._state_dir) as database, database.transaction():
            for batch in batches:
                _store_batch(database, batch)
            senders = database.list_senders().values()
            for sender in senders:
                if sender.node not in nodes and sender.is_recording:
                    database.merge([_create_loss(sender, "removed")])
                    database.save_sender(sender._replace(is_recording=False))
        return batches, [sender for sender in senders if sender.node in nodes]

    async def _send(self, keeper: str, receipts: Receipts, *, is_recording: bool, is_final: bool) -> bool:
        now = time.monotonic()
        if now < self._paused_until.get(keeper, 0.0) and not is_final:
            return False
        batch = await asyncio.to_thread(self._build_batch, receipts, is_recording)
        last, sent_at = self._last_sent.get(keeper, (None, -math.inf))
        is_known = receipts.positions.get(self._node) == (batch.sender.database, batch.sender.position)
        is_current = last and last.is_recording == is_recording and (not is_recording or now - sent_at < HEARTBEAT_S)
        if is_known and is_current:
            return False
        key = self._name_batch(keeper, self._node)
        if not is_final and await self._store.get(key, keys_only=True):
            # The keeper has not taken the last batch. If it runs, it soon will.
            return not batch.is_last and now - sent_at < 30
        value = msgspec.json.encode(batch)
        await self._store.txn([], [Put(key, value)])
        self._last_sent[keeper] = batch.sender, now
        self._paused_until[keeper] = now + len(value) / BYTES_PER_S if batch.is_last else 0.0
        return not batch.is_last

    def _build_batch(self, receipts: Receipts, is_recording: bool) -> Batch:
        with open_database(self._state_dir) as database:
            own = database.read_id()
            known, after = receipts.positions.get(self._node, ("", 0))
            after = after if known == own else 0
            entries, position = database.list_changes(after, BATCH_BYTES)
            is_last = position >= database.read_position()
        return Batch(FORMAT, Sender(self._node, own, position, time.time(), is_recording), after, is_last, entries)


def _store_batch(database: UsageDatabase, batch: Batch) -> None:
    sender = batch.sender
    known = database.list_senders().get(sender.node)
    if known and known.database != sender.database:
        database.merge([_create_loss(known, "wiped")] if known.is_recording else [])
        known = None
    database.merge(filter(is_intact, batch.entries))
    if batch.after <= (known.position if known else 0):
        # A copy is only as new as its last complete state.
        sent_at = sender.sent_at if batch.is_last else known.sent_at if known else 0.0
        database.save_sender(sender._replace(sent_at=sent_at))


def _create_loss(sender: Sender, cause: str) -> UsageEntry:
    """Create the gap after the last copy of a database. Of the keepers' versions, that with the latest copy wins."""
    since = sender.sent_at
    return UsageEntry(f"{sender.database}/lost", sender.node, since, max(since, time.time()), round(since), gap=cause)
