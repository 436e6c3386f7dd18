"""Register this node in etcd: one key, which exists while its lease is renewed, shows the others that the node is up.

The key also contains what the other nodes need to know about this one, such as its facts and the operators' requests
that it has accepted.

The key is a lock on the node's name. A daemon that finds the key of another machine waits: it starts nothing but its
etcd member, and writes nothing, because each of its transactions compares this key.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path

from yrnode.model.availability import Downtime
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import fail, ok
from yrnode.model.cluster import NodeRegistration
from yrnode.model.escalation import EscalationReport
from yrnode.model.event import EventType
from yrnode.model.incident import NodeHealth
from yrnode.model.message import Message
from yrnode.model.replacement import Shutdown
from yrnode.node import background
from yrnode.node.node_checks import record_node_check
from yrnode.node.state import NodeState
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.published_health import get_outline, limit_problems, may_wait_for_next_write
from yrnode.policy.routing.shared_address import NAME_CHECK
from yrnode.process import process_table
from yrnode.store import codec
from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys
from yrnode.store.lease import PersistentLease
from yrnode.store.operations import Compare, Delete, KeyValue, Op, Put, mod_is
from yrnode.telemetry.events import EventLog
from yrnode.util.loop_monitor import get_monitor
from yrnode.util.timing import Backoff

log = logging.getLogger("yrnode.node")

NodeFacts = Mapping[str, str]
"""Facts that should be equal on all nodes."""
MIN_REPUBLISH_PERIOD_S = 5.0
MAX_REPUBLISH_PERIOD_S = 60.0
REPUBLISH_PERIOD_PER_NODE_S = 2.0
"""In large clusters the keys are published less often, since every node reads them all."""
CLAIM_PERIOD_S = 1.0
CONFLICT_AFTER_S = 2.0 * LEASE_TTL_S
"""Until this time has passed, another key may be this machine's own from before a reboot."""
SHUTDOWN_ATTEMPTS = 3
SHUTDOWN_RETRY_S = 0.5
MIN_HEALTH_PERIOD_S = 0.2
"""Between two writes for a change of the node's health."""
MIN_TEXT_PERIOD_S = 10.0
"""Between two writes for a change of the texts of its problems."""


@dataclass
class NodeRegistrar:
    """Keeps this node registered in etcd. All keys that the node publishes share its `lease`."""

    store: Store
    node_state: NodeState
    events: EventLog
    keys: ClusterKeys
    registration: NodeRegistration

    def __post_init__(self) -> None:
        self._key = self.keys.node(self.node_state.node_name)
        self._shutdown_key = self.keys.shutdown(self.node_state.node_name)
        """Exists from an orderly shutdown until the next registration, so that no spare replaces the node."""
        self._write_lock = asyncio.Lock()
        self._tasks = {background.start_periodic_task("node name", self._claim_name, CLAIM_PERIOD_S)}
        self._create_revision = -1
        self._key_lease = 0
        self._taken_since: float | None = None
        self._reserved_until = 0.0
        self._health_published_at = self._retry_at = 0.0
        self.node_state.holds_name = False
        self._closed = False
        self._written: NodeRegistration | None = None
        self.lease = PersistentLease(self.store, LEASE_TTL_S, self._write_key)
        self.lease.start(background.start_critical_task)
        self._tasks.add(background.start_critical_task("node key", self._republish))

    @property
    def is_registered(self) -> bool:
        """Whether the key in etcd is this daemon's, and will not expire before the next renewal."""
        stored = self.node_state.cluster.nodes.get(self.node_state.node_name)
        return self.lease.is_alive and stored is not None and stored.daemon_id == self.registration.daemon_id

    def compare_key(self) -> Compare:
        """Return the condition of every write: the name has not been free since this daemon took it."""
        return Compare(self._key, "CREATE", "EQUAL", self._create_revision)

    def publish_facts(self, facts: NodeFacts) -> None:
        if facts != self.registration.facts:
            self.registration = replace(self.registration, facts=facts)
            self.publish()

    def publish_downtimes(self, downtimes: tuple[Downtime, ...]) -> None:
        if downtimes != self.registration.downtimes:
            self.registration = replace(self.registration, downtimes=downtimes)
            self.publish()

    def publish_relay_keys(self, digest: str) -> None:
        if digest != self.registration.relay_keys:
            self.registration = replace(self.registration, relay_keys=digest)
            self.publish()

    def publish_addresses(self, addresses: tuple[str, ...]) -> None:
        if addresses != self.registration.addresses:
            self.registration = replace(self.registration, addresses=addresses)
            self.publish()

    def publish_escalation(self, report: EscalationReport) -> None:
        if report != self.registration.ladder:
            self.registration = replace(self.registration, ladder=report)
            self.publish()

    def publish_health(self, health: NodeHealth, now: float) -> None:
        """Update the key if etcd has another health. Called on each reconcile, so a failed write is repeated."""
        state = self.node_state
        health = replace(health, problems=limit_problems(health.problems, state.node_name))
        if (self.registration.health, self.registration.clock_changes) != (health, state.clock_changes):
            self.registration = replace(self.registration, health=health, clock_changes=state.clock_changes)
        stored = state.cluster.nodes.get(state.node_name)
        if stored is None:
            return
        is_same_clock = stored.clock_changes == state.clock_changes
        if is_same_clock and (stored.health == health or may_wait_for_next_write(stored.health, health)):
            return
        is_minor = is_same_clock and get_outline(stored.health) == get_outline(health)
        # A write that the watch has not delivered yet is not repeated at once, which would delay the watch further.
        is_minor = is_minor or self._written is self.registration
        is_due = now - self._health_published_at >= (MIN_TEXT_PERIOD_S if is_minor else MIN_HEALTH_PERIOD_S)
        if not state.cluster_synced or state.write_rejection:
            return
        if is_due and not self._write_lock.locked():
            self._health_published_at = now
            self.publish()
        elif stored.health.revisions != health.revisions and now >= self._retry_at:
            # An operator waits for it.
            self._retry_at = now + MIN_HEALTH_PERIOD_S
            asyncio.get_running_loop().call_later(MIN_HEALTH_PERIOD_S, state.wake.set)

    def publish(self) -> None:
        """Update the key in the background, for example because a request was accepted."""
        if not self._closed:
            background.run_in_background(self._tasks, "publish node key", self._update_key())

    async def _republish(self) -> None:
        """Publish the key periodically: the other nodes derive the offset of this node's clock from its arrival."""
        periods = Backoff(MIN_REPUBLISH_PERIOD_S, MAX_REPUBLISH_PERIOD_S)
        while True:
            shortest_s = REPUBLISH_PERIOD_PER_NODE_S * len(self.node_state.cluster_nodes)
            await asyncio.sleep(max(periods.next_s(), shortest_s))
            if len(self.node_state.cluster_nodes) > 1:
                await self._update_key()

    async def _claim_name(self) -> None:
        """Write the key when another machine has released it, or when it was deleted or overwritten."""
        stored = self.node_state.cluster.nodes.get(self.node_state.node_name)
        # Restarts, `yrnode keys` and the port filter depend on these parts, so a failed write is repeated.
        get_parts = attrgetter("ladder", "relay_keys", "addresses")
        is_outdated = stored is not None and get_parts(stored) != get_parts(self.registration)
        # If the answer to a write was lost, the key exists, but its `create_revision` is not known.
        if self.lease.is_alive and (not self.is_registered or self._create_revision < 0 or is_outdated):
            await self._update_key()

    async def _update_key(self) -> None:
        try:
            if self.lease.id:
                await self._write_key(self.lease.id)
        except StoreError as e:
            log.info("cannot update this node's key in etcd: %s", e)

    async def _write_key(self, lease: int) -> None:
        # One write after another, so that the last one has the latest values.
        async with self._write_lock:
            kv = await self.store.get(self._key)
            if kv is not None and kv.lease and codec.is_newer(NodeRegistration, kv.value):
                # It expires with the lease of the daemon that has written it.
                return
            holder = _decode_holder(kv)
            if holder is not None and holder.owner_id != self.registration.owner_id:
                self._record_other_holder(holder)
            elif time.monotonic() >= self._reserved_until:
                await self._replace_key(kv, lease)

    async def _replace_key(self, kv: KeyValue | None, lease: int) -> None:
        state = self.node_state
        registration = self.registration
        accepted = {target: request.seq for target, request in state.operator_requests.items()}
        value = codec.encode(replace(self.registration, published_at=time.time(), accepted_requests=accepted))
        self._create_revision = kv.create_revision if kv else -1
        operations: list[Op] = [Put(self._key, value, lease), Delete(self._shutdown_key)]
        with state.rejected_writes.observe("the key of this node"):
            result = await self.store.txn([mod_is(self._key, kv.mod_revision if kv else 0)], operations)
        if not result.succeeded:
            return
        self._written = registration
        if self._key_lease not in (0, lease):
            why = Message("etcd did not renew it within {} s", "etcd 未在 {} 秒内续约", LEASE_TTL_S)
            if stalled_s := get_monitor().get_stalled_s(time.monotonic() - LEASE_TTL_S):
                why = Message("yrnode stalled for {:.0f} s", "yrnode 停顿了 {:.0f} 秒", stalled_s)
            message = Message("{}; the node is registered again", "{}；节点已重新注册", why)
            self.events.emit("yrnode", EventType.LEASE_EXPIRED, Cause(Reason.RECOVERED, message))
        self._create_revision = kv.create_revision if kv else result.store_version
        self._key_lease = lease
        self._taken_since = None
        state.holds_name = True
        record_node_check(
            state,
            self.events,
            NAME_CHECK,
            ok(Message("this daemon holds the name {}", "本节点的 yrnode 持有名称 {}", state.node_name)),
        )
        state.wake.set()

    def _record_other_holder(self, holder: NodeRegistration) -> None:
        state = self.node_state
        now = time.monotonic()
        self._create_revision = -1
        self._taken_since = self._taken_since or now
        state.holds_name = False
        if now - self._taken_since < CONFLICT_AFTER_S:
            return
        # The holder keeps its name during an upgrade or a short interruption of its network.
        self._reserved_until = now + state.settings.network_timeout_s + LEASE_TTL_S
        problem = Message(
            "another yrnode, on host {}, holds the name {}",
            "主机 {} 上的另一个 yrnode 持有名称 {}",
            holder.hostname,
            state.node_name,
        )
        advice = Message(
            "this one starts nothing: stop one of the two, or correct --node",
            "本 yrnode 不会启动任何组件：请停止其中一个，或更正 --node",
        )
        record_node_check(
            state, self.events, NAME_CHECK, fail(Message("{}; {}", "{}；{}", problem, advice)), Reason.NODE_CONFLICT
        )

    async def close(self, *, revoke: bool = True) -> None:
        """End the registration.

        With `revoke` the other nodes see the end of this one at once, otherwise when the lease expires.
        """
        self._closed = True
        await background.cancel_tasks(*self._tasks)
        state = self.node_state
        if state.shutting_down and state.holds_name and state.revisions.spares.machines:
            await self._record_shutdown()
        await self.lease.close(revoke=revoke)

    async def _record_shutdown(self) -> None:
        put = Put(self._shutdown_key, codec.encode(Shutdown(time.time())))
        # The first attempt may go to this node's own member, which has just stopped.
        for _ in range(SHUTDOWN_ATTEMPTS):
            with contextlib.suppress(StoreError):
                await self.store.txn([], [put])
                return
            await asyncio.sleep(SHUTDOWN_RETRY_S)
        log.warning("cannot record the shutdown in etcd; a spare may replace this node")


def _decode_holder(kv: KeyValue | None) -> NodeRegistration | None:
    """Return the daemon that holds a name, or None if it is free.

    A key without a lease or with an invalid value is not a daemon's.
    """
    return codec.decode_if_valid(NodeRegistration, kv) if kv and kv.lease else None


def compute_owner_id(state_dir: Path) -> str:
    """Identify this `state_dir` on this boot.

    Nothing of the ID is saved, so a machine with a copy of the disk has another one.
    """
    directory = state_dir.stat()
    return f"{process_table.read_boot_id()}/{directory.st_dev}/{directory.st_ino}"


def collect_facts(collect: Callable[[], NodeFacts], publish: Callable[[NodeFacts], None]) -> None:
    """Call `collect` once, in a thread because it may take long, and then `publish` in the running event loop."""
    loop = asyncio.get_running_loop()

    def run() -> None:
        try:
            facts = collect()
        except Exception:
            log.exception("collecting node facts failed")
            return
        # The event loop may have been closed meanwhile.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(publish, facts)

    # Not in a thread pool: an unresponsive mount would delay the pool's shutdown.
    threading.Thread(target=run, name="facts", daemon=True).start()
