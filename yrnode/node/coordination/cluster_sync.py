"""Keep the cluster state up to date with etcd, and write to etcd what this node has decided.

One watch reads all keys. Each write is a transaction that fails unless the conditions of its action hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace

from yrnode.model.action import PublishPhase, PublishRequest, RemoveFence, Write, WriteRecords, WriteReplacements
from yrnode.model.cause import Reason
from yrnode.model.cluster import ClusterState, Fence
from yrnode.model.conditions import Condition, KeyKind, KeyUnchanged, NoLaterRequest, RingUnused, SameData
from yrnode.model.errors import RequestRejected
from yrnode.model.event import WRITE_EVENTS, EventType
from yrnode.model.group import GroupOperation, GroupRecord, PhaseReport
from yrnode.node import background
from yrnode.node.coordination.node_registrar import NodeRegistrar
from yrnode.node.persisted_state import PersistedState, describe_save_error
from yrnode.node.state import NodeState
from yrnode.policy.cluster import cluster_sync
from yrnode.policy.components import cache
from yrnode.store import cluster, codec
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import Compare, Delete, Get, KeyEvent, Op, Put, absent, mod_is, not_put_since, value_is
from yrnode.store.watch import Watch
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import FAILURES
from yrnode.util.loop_monitor import get_monitor

log = logging.getLogger("yrnode.node")

RETRY_DELAY_S = 0.2
"""After a failed write. By then the watch has delivered the change that it failed for."""
UNSYNCED_TIMEOUT_S = 2.0
"""The watch delivers this node's own writes within this time."""
LIVE_AFTER_S = 1.0
"""A watch that has been unbroken for this long delivers keys as soon as they are written."""

CLOCK_SAMPLES = 3
"""Keys of a node from which its clock offset is derived."""


class WriteConflict(Exception):
    """A write was not done, because a key that its decision was based on has changed."""

    def __init__(self, message: str, retry_delay_s: float = RETRY_DELAY_S) -> None:
        super().__init__(message)
        self.retry_delay_s = retry_delay_s


@dataclass(frozen=True)
class UnsyncedWrite:
    """A key that a transaction has written or read before the watch delivers it. `written_at`: monotonic seconds."""

    store_version: int
    written_at: float
    apply: Callable[[ClusterState], ClusterState]


class ClockOffsets:
    """Seconds that the clocks of other nodes are ahead of this node's clock."""

    def __init__(self) -> None:
        self._samples: dict[str, list[float]] = {}
        self._clocks: dict[str, object] = {}
        self._offsets: dict[str, float] = {}

    def add_sample(self, node: str, published_at: float, received_at: float, clock: object = None) -> None:
        """Add a key that was published and received at these wall clock times. With another `clock`, earlier samples
        no longer apply."""
        if self._clocks.get(node) != clock:
            self._clocks[node] = clock
            self._samples[node] = []
        self._samples[node] = [*self._samples.get(node, []), published_at - received_at][-CLOCK_SAMPLES:]
        self._offsets[node] = max(self._samples[node])

    def get_offsets(self) -> dict[str, float]:
        """Return the clock offset of each node.

        A delayed key makes a clock appear to be behind, so the highest sample is the best one.
        """
        return dict(self._offsets)


@dataclass
class ClusterSync:
    """Owns the cluster state of the node. `list_worker_addresses`: of the datasystem's workers, by node."""

    store: Store
    node_state: NodeState
    persisted_state: PersistedState
    events: EventLog
    registrar: NodeRegistrar
    keys: ClusterKeys
    datasystem_keys: DatasystemKeys
    list_worker_addresses: Callable[[], Mapping[str, str]]

    def __post_init__(self) -> None:
        self._names = self.node_state.names
        data_id, restoring = self.persisted_state.load_etcd_data()
        self._known_data = cluster_sync.KnownEtcdData(data_id, restoring and self._has_peers)
        self._unsynced: list[UnsyncedWrite] = []
        self._clock_offsets = ClockOffsets()
        self._clock_changes = 0
        self._watch = self._start_watch()
        self._tasks = {background.start_critical_task("cluster state", self._read)}

    @property
    def _has_peers(self) -> bool:
        """Whether the cluster has other nodes, which could restore records."""
        return len(self.node_state.cluster_nodes) > 1

    @property
    def connection(self) -> object:
        """A value that changes whenever etcd may have lost data."""
        return self._watch.unbroken_since, self.node_state.cluster.etcd_data_id

    def read_ignored_keys(self) -> bool:
        """Read the keys again whose names a new revision may have made valid. Return whether there are any."""
        previous = self._names
        self._names = self.node_state.names
        ignored = self.node_state.cluster.invalid_values
        events = self._watch.list_known(ignored) if ignored and previous != self._names else []
        if events:
            store_version = self.node_state.cluster.store_version
            self._apply_events([KeyEvent(kv.key, store_version, kv) for kv in events], time.monotonic(), is_new=False)
        return bool(events)

    def update_sync_status(self, now: float) -> None:
        """Update how far the cluster state can be trusted. Called on each reconcile."""
        watch = self._watch
        state = self.node_state
        if self._clock_changes != state.clock_changes:
            self._clock_offsets = ClockOffsets()
            self._clock_changes = state.clock_changes
            state.clock_offsets = {}
        state.synced_at = watch.synced_at or 0.0
        state.cluster_synced = watch.unbroken_since is not None and cluster_sync.is_cluster_synced(
            state.cluster, now, state.synced_at, self.registrar.is_registered
        )
        self._set_known_data(self._known_data.finish_restore(now))
        state.records_restored = self._known_data.is_restored(now)
        state.records_restored_at = self._known_data.restored_at
        if cache.needs_newer_read(state.components.values(), state.synced_at, state.etcd_status_since):
            watch.request_sync()
        state.update_absent_nodes(now, watch.unbroken_since if state.cluster_synced else None)

    # reading

    def _start_watch(self) -> Watch:
        watch = Watch(self.store, self.keys.root)
        watch.on_sync = self.node_state.wake.set
        watch.start(background.start_critical_task)
        return watch

    async def _read(self) -> None:
        try:
            async for batch in self._watch:
                self._apply_events(batch, time.monotonic())
        except Exception:
            # The failed batch is missing in the cluster state. A new watch reads all keys again.
            await self._watch.close()
            self._watch = self._start_watch()
            self.node_state.cluster = ClusterState()
            self._unsynced = []
            raise

    def _apply_events(self, batch: Sequence[KeyEvent], now: float, *, is_new: bool = True) -> None:
        state = self.node_state
        current = cluster.apply_events(state.cluster, batch, self.keys, state.names)
        # Events from before this node's own writes must not undo them.
        self._unsynced = [
            write
            for write in self._unsynced
            if write.store_version > current.store_version and now - write.written_at < UNSYNCED_TIMEOUT_S
        ]
        for write in self._unsynced:
            current = write.apply(current)
        state.update_cluster(current, now)
        self._update_clock_offsets(batch if is_new else (), now)
        if self._has_peers:
            self._set_known_data(self._known_data.compare_cluster(state.groups.values(), current, now))
        state.wake.set()

    def _update_clock_offsets(self, batch: Sequence[KeyEvent], now: float) -> None:
        since = self._watch.unbroken_since
        state = self.node_state
        # Keys that have waited during a pause of this daemon would make the other clocks appear to be behind.
        if since is None or now - max(since, get_monitor().get_resumed_at()) < LIVE_AFTER_S:
            return
        for event in batch:
            node = event.key.removeprefix(self.keys.nodes)
            if event.kv is not None and node in state.cluster.nodes and node != state.node_name:
                peer = state.cluster.nodes[node]
                clock = peer.daemon_id, peer.clock_changes
                self._clock_offsets.add_sample(node, peer.published_at, time.time(), clock)
        state.clock_offsets = self._clock_offsets.get_offsets()

    def _set_known_data(self, known: cluster_sync.KnownEtcdData) -> None:
        previous = self._known_data
        self._known_data = known
        if known.persistent_part != previous.persistent_part:
            self.persisted_state.save_etcd_data(*known.persistent_part).add_done_callback(_log_save_error)

    # writing

    def start_write(self, action: Write) -> None:
        """Write in the background. Until the result is known, no other write is decided for the same name."""
        self.node_state.set_write_pending(action, True)
        # The present cluster state is the one that the decision was based on.
        work = self._write(action, self.node_state.cluster)
        background.run_in_background(self._tasks, f"{action.operation.value} {action.name}", work)

    async def write_now(self, action: Write) -> str:
        """Write at once, for an operator who waits.

        Return why etcd has not confirmed the write, or an empty string.
        """
        try:
            await self._write_keys(action, self.node_state.cluster)
        except WriteConflict:
            return "the cluster has just changed"
        except StoreError as e:
            return f"etcd did not confirm the write: {e}"
        return ""

    async def _write(self, action: Write, seen: ClusterState) -> None:
        """Write what the action asks for. `seen`: the cluster state that it was based on."""
        delay_s = RETRY_DELAY_S
        try:
            with self.node_state.rejected_writes.observe(f"{action.operation.value} of {action.name}"):
                await self._write_keys(action, seen)
            delay_s = 0.0
        except WriteConflict as e:
            log.debug("%s of %s was not written: %s", action.operation.value, action.name, e)
            delay_s = e.retry_delay_s
        except StoreError as e:
            # It may have been written nevertheless. Then the watch delivers it, and the next write compares with it.
            log.debug("%s of %s may not have been written: %s", action.operation.value, action.name, e)
        except Exception as e:
            log.exception("%s of %s failed", action.operation.value, action.name)
            FAILURES.add(f"write the {action.operation.value} of {action.name}", repr(e))
        if delay_s:
            await asyncio.sleep(delay_s)
        self.node_state.set_write_pending(action, False)
        self.node_state.wake.set()

    async def _write_keys(self, action: Write, seen: ClusterState) -> None:
        match action:
            case PublishPhase(group, report):
                await self._write_phase(group, report, seen)
            case WriteRecords():
                await self._write_records(action, seen)
                # The other events follow from reading the record.
                is_first_start = action.record.generation == 1 and action.cause.reason is Reason.START
                if action.operation in WRITE_EVENTS and not is_first_start:
                    event = WRITE_EVENTS[action.operation]
                    self.events.emit(action.name, event, action.cause, generation=action.record.generation)
            case PublishRequest(target, request, conditions):
                put = Put(self.keys.operator_request(target), codec.encode(request))
                await self._run_transaction(put, conditions, seen)
            case WriteReplacements(_, replacements, conditions):
                await self._run_transaction(Put(self.keys.replacements, codec.encode(replacements)), conditions, seen)
            case RemoveFence(node, cause, conditions):
                await self._run_transaction(Delete(self.keys.fence(node)), conditions, seen)
                self.events.emit(node, EventType.FENCE_REMOVED, cause)

    async def _translate(self, conditions: Sequence[Condition], seen: ClusterState) -> list[Compare]:
        """Return the comparisons of etcd that hold if the conditions do, and this daemon still has the name."""
        keys = self.keys
        compares = []
        for condition in conditions:
            match condition:
                case KeyUnchanged(kind, name, mod_revision):
                    compares.append(_compare_key(self._get_key(kind, name), mod_revision, seen))
                case NoLaterRequest(store_version):
                    compares.append(not_put_since(keys.operator_requests, store_version))
                case SameData(etcd_data_id):
                    compares.append(value_is(keys.etcd_data_id, etcd_data_id.encode()))
                case RingUnused(stopped_nodes):
                    compares.append(await self._compare_workers(stopped_nodes))
        return [*compares, self.registrar.compare_key()]

    def _get_key(self, kind: KeyKind, name: str) -> str:
        match kind:
            case "record":
                return self.keys.record(name)
            case "request":
                return self.keys.operator_request(name)
            case "fence":
                return self.keys.fence(name)
            case "replacements":
                return self.keys.replacements
            case "node":
                return self.keys.node(name)

    async def _run_transaction(self, operation: Op, conditions: Sequence[Condition], seen: ClusterState) -> int:
        """Return the store version of the write."""
        result = await self.store.txn(await self._translate(conditions, seen), [operation])
        if not result.succeeded:
            raise WriteConflict("a key has changed")
        return result.store_version

    async def _write_phase(self, group: str, report: PhaseReport, seen: ClusterState) -> None:
        lease = self.registrar.lease.id
        if not lease:
            raise WriteConflict("this node has no lease yet")
        node = self.node_state.node_name
        key = self.keys.phase_report(group, node)
        store_version = await self._run_transaction(Put(key, codec.encode(report), lease), (), seen)
        self._apply_write(store_version, lambda state: state.with_phase_report(group, node, report))

    async def _write_records(self, action: WriteRecords, seen: ClusterState) -> None:
        key = self.keys.record(action.name)
        records = action.records
        if action.operation is not GroupOperation.RESTORE_RECORD:
            node = self.node_state.node_name
            now = time.time()
            records = {name: replace(r, written_by=node, written_at=now) for name, r in records.items()}
        operations: list[Op] = [Put(self.keys.record(name), codec.encode(r)) for name, r in records.items()]
        if action.deletes_ring:
            operations += [Delete(prefix, prefix=True) for prefix in self.datasystem_keys.prefixes]
        compares = await self._translate(action.conditions, seen)
        result = await self.store.txn(compares, operations, [Get(key)])
        if result.succeeded:
            for name, written in records.items():
                self._apply_record(name, written, result.store_version)
            return
        if result.results and result.results[0]:
            kv = result.results[0][0]
            with contextlib.suppress(codec.InvalidValueError):
                self._apply_record(action.name, codec.decode_as(GroupRecord, kv.value), kv.mod_revision)
                if mod_is(key, kv.mod_revision) not in compares:
                    # The next decision can be based on the other node's record at once.
                    raise WriteConflict("another node has written the record", retry_delay_s=0.0)
        raise WriteConflict("a record, a request or a fence has changed")

    async def _compare_workers(self, stopped_nodes: frozenset[str]) -> Compare:
        """Return a comparison that fails if a worker gets a key.

        Raises WriteConflict if the worker of a node that has not stopped has one already.
        """
        workers = await self.store.list(self.datasystem_keys.workers)
        may_run = {address for node, address in self.list_worker_addresses().items() if node not in stopped_nodes}
        # A running worker's key has a lease.
        leased = {kv.key.removeprefix(self.datasystem_keys.workers) for kv in workers.items if kv.lease}
        if running := sorted(leased & may_run):
            raise WriteConflict(f"the worker {', '.join(running)} may still be running")
        return not_put_since(workers.prefix, workers.store_version)

    def _apply_record(self, group: str, record: GroupRecord, store_version: int) -> None:
        known = self.node_state.cluster.records.get(group)
        if known is None or known.mod_revision < store_version:
            self._apply_write(store_version, lambda state: state.with_record(group, record, store_version))

    def _apply_write(self, store_version: int, apply: Callable[[ClusterState], ClusterState]) -> None:
        self._unsynced.append(UnsyncedWrite(store_version, time.monotonic(), apply))
        self.node_state.cluster = apply(self.node_state.cluster)

    async def fence_node(self, node: str, requested_by: str, reason: str, *, stops_ranks: bool = False) -> None:
        """Declare a node powered off. RequestRejected if etcd has not confirmed that."""
        key = self.keys.fence(node)
        fence = Fence(requested_by, reason, time.time(), stops_ranks=stops_ranks)
        compares = [_compare_key(key, 0, self.node_state.cluster), absent(self.keys.node(node))]
        try:
            result = await self.store.txn(compares, [Put(key, codec.encode(fence))])
        except StoreError as e:
            raise RequestRejected(f"fence {node}: etcd did not confirm the write: {e}; retry") from None
        if not result.succeeded:
            raise RequestRejected(f"fence {node}: it has just started, or is fenced already")

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks)
        await self._watch.close()


def _compare_key(key: str, mod_revision: int, seen: ClusterState) -> Compare:
    """Return the comparison that a key is unchanged.

    A key with an invalid value counts as absent, so that value may be overwritten.
    """
    invalid = seen.invalid_values.get(key)
    return mod_is(key, invalid.mod_revision if invalid and not mod_revision else mod_revision)


def _log_save_error(save: Future[None]) -> None:
    if error := describe_save_error(save):
        log.warning("cannot save the ID of etcd's data: %s; check the disk of state_dir", error)
