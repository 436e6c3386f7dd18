"""Merge this node's named keys with those in etcd, save them, and write back what etcd lacks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial

from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.lifecycle import WITH_PROCESS
from yrnode.model.message import Message
from yrnode.model.named_key import NamedKey, NamedKeys, select_news
from yrnode.node import background
from yrnode.node.key_files import KeyFiles
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.store import codec
from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Put, not_put_since
from yrnode.telemetry.events import EventLog
from yrnode.util.timing import wait_for_event

MAX_PUTS = 100
"""etcd accepts 128 operations in a transaction."""
RETRY_S = 1.0
FILES_PERIOD_S = 5.0
"""How often the files are tested for damage, or for a backup that an operator has restored."""


@dataclass
class KeySync:
    """The only writer of `NodeState.named_keys`. `publish`: tells the other nodes which keys the relay has."""

    store: Store
    keys: ClusterKeys
    node_state: NodeState
    files: KeyFiles
    events: EventLog
    trusts_etcd: Callable[[], bool]
    publish: Callable[[str], None]

    def __post_init__(self) -> None:
        self.node_state.named_keys = self.files.load()
        self._merged: object = None
        self.adding = asyncio.Lock()
        """Held while a new key is written, so that those of this node take turns."""
        self._saving = asyncio.Lock()
        # Two tasks, so that a disk that does not answer does not delay a revocation on the other nodes.
        self._save_wake = asyncio.Event()
        self._write_wake = asyncio.Event()
        self._tasks = [
            background.start_task(
                "save named keys", partial(_repeat, self._try_to_save, self._save_wake, FILES_PERIOD_S)
            ),
            background.start_task("write named keys", partial(_repeat, self._write_back, self._write_wake, None)),
        ]
        self._report_damage()

    @property
    def known(self) -> NamedKeys:
        return self.node_state.named_keys or NamedKeys()

    def follow_cluster(self) -> None:
        """Take over the changes in etcd. Each reconcile calls this, and it compares the keys only after a change."""
        state = self.node_state
        stored = state.cluster.named_keys
        if stored is not self._merged and (stored or state.cluster_synced):
            self._merged = stored
            self.merge(self.known.select_accepted(stored, self.trusts_etcd()))
        self.publish(self.describe_relay())

    def merge(self, keys: Mapping[str, NamedKey]) -> None:
        """Add these keys and revocations. The relay, the disk and etcd get them in the background."""
        self.node_state.named_keys = self.known.merge(keys)
        for wake in (self._save_wake, self._write_wake, self.node_state.relay_wake):
            wake.set()

    @property
    def has_unsaved_revocation(self) -> bool:
        """Whether `state_dir` may still have a key as valid that is revoked."""
        known = self.known
        saved = self.files.saved
        if saved is None:
            return len(known.valid) < len(known.by_hash)
        return known is not saved and not saved.valid.keys() <= known.valid.keys()

    def describe_relay(self) -> str:
        """Return the digest of the keys that this node's relay accepts, or will accept once it runs.

        It is empty while a restart could bring a revoked key back, so that no `revoke` succeeds.
        """
        state = self.node_state
        relay = state.find_relay()
        if relay is None or self.has_unsaved_revocation:
            return ""
        return state.relay_keys if relay.state in WITH_PROCESS else self.known.digest

    def select_unwritten(self) -> dict[str, NamedKey]:
        """Select the keys and revocations that etcd lacks."""
        cluster = self.node_state.cluster
        news = select_news(self.known.by_hash, cluster.named_keys).items()
        return {each: key for each, key in news if self.keys.named_keys + each not in cluster.newer_values}

    async def write(self, keys: Mapping[str, NamedKey], seen: ClusterState) -> bool:
        """Write the records, unless another one was written since `seen`. Raises StoreError."""
        prefix = self.keys.named_keys
        puts = [Put(prefix + key_hash, codec.encode(key)) for key_hash, key in keys.items()]
        return (await self.store.txn([not_put_since(prefix, seen.store_version)], puts)).succeeded

    async def save(self) -> None:
        """Take over files that have changed, and save the keys unless they are saved. Raises OSError."""
        async with self._saving:
            if await asyncio.to_thread(self.files.have_changed):
                await self._reload_files()
            known = self.known
            if known is not self.files.saved and known.by_hash:
                await asyncio.to_thread(self.files.write, known)
                self._report_damage()
                self.node_state.wake.set()

    async def _reload_files(self) -> None:
        if found := await asyncio.to_thread(self.files.load):
            self.merge(found.by_hash)
            # A backup may have a key that etcd has revoked.
            self.merge(self.known.select_accepted(self.node_state.cluster.named_keys, self.trusts_etcd()))
        self._report_damage()

    def _report_damage(self) -> None:
        problems = {
            path.name: Cause(
                Reason.UNREADABLE_KEYS,
                Message("the named keys in {} are unreadable", "无法读取 {} 中的命名密钥", path),
                why,
            )
            for path, why in self.files.damaged.items()
        }
        report_problems(self.node_state, self.events, "named keys", problems)

    async def _try_to_save(self) -> bool:
        """Return whether the keys are saved. `KeyFiles` reports a failure."""
        with contextlib.suppress(OSError):
            await self.save()
            return True
        return False

    async def _write_back(self) -> bool:
        """Write a part of what etcd lacks, revocations first. Return whether it lacked nothing."""
        state = self.node_state
        unwritten = sorted(self.select_unwritten().items(), key=lambda item: not item[1].is_revoked)
        if unwritten and state.cluster_synced:
            with contextlib.suppress(StoreError), state.rejected_writes.observe("the named keys"):
                await self.write(dict(unwritten[:MAX_PUTS]), state.cluster)
        return not unwritten

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks)


async def _repeat(job: Callable[[], Awaitable[bool]], wake: asyncio.Event, period_s: float | None) -> None:
    """Run the job after each change and each period, and again until it returns that nothing is left to do."""
    while True:
        wake.clear()
        wait_s = period_s if await job() else RETRY_S
        if wait_s:
            await wait_for_event(wake, wait_s)
        else:
            await wake.wait()
