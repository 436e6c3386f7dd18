"""Check regularly whether etcd is available, whether it still has its data, and whether it accepts writes."""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.facts import Failure, WriteRejection
from yrnode.model.message import Message
from yrnode.model.snapshot import ETCD_UNREACHABLE
from yrnode.node.problems import report_problems
from yrnode.node.rejected_writes import build_grant_commands
from yrnode.node.state import NodeState
from yrnode.programs.etcd.member_checks import build_alarm_commands, format_alarms
from yrnode.store import codec
from yrnode.store.errors import StoreError, StoreOverloaded, StoreRejected
from yrnode.store.etcd import REQUESTS, Store
from yrnode.store.operations import KeyValue, Put, mod_is
from yrnode.telemetry.events import EventLog
from yrnode.util.scheduling import compute_delay

PERIOD_S = 1.0
UNAVAILABLE_PERIOD_S = 0.2
ALARM_PERIOD_S = 2.0
HARMLESS_OUTAGE_S = 3.0
"""No lease expires during a shorter outage."""


@dataclass
class EtcdMonitor:
    """Updates the node state and emits an event when one of these answers changes.

    `key` holds a random ID that is written once. Another ID means that the data was lost or replaced. `get_etcdctl`:
    how commands of advice begin. `prefixes`: of all keys that this node writes. `migrate`: converts keys of an
    earlier format, and returns why they cannot be used yet. Until then etcd has no ID, so no node acts on its keys.
    """

    store: Store
    key: str
    get_etcdctl: Callable[[], str]
    node_state: NodeState
    events: EventLog
    prefixes: Sequence[str] = ()
    migrate: Callable[[], Awaitable[str]] | None = None

    def __post_init__(self) -> None:
        self._migration_blocker = ""
        self._data_id = ""
        self._store_version = 0
        self._available_since = time.monotonic()
        self.outage_ended = asyncio.Event()
        """Set when etcd returns after an outage that was not harmless."""

    def get_available_s(self) -> float:
        """Return the seconds for which etcd has been available without interruption."""
        return time.monotonic() - self._available_since if self.node_state.etcd_available else 0.0

    async def run(self) -> None:
        """Check once per second whether etcd is available, by a linearizable read."""
        while True:
            try:
                data_id = await self._read_data_id()
            except StoreError as e:
                self._update_status(False, str(e))
            except Exception as e:
                self._update_status(False, Message("internal error: {!r}", "内部错误：{!r}", e))
                raise
            else:
                self._update_status(True, data_id=data_id)
            self._report_failures()
            is_available = self.node_state.etcd_available
            await asyncio.sleep(compute_delay(time.monotonic(), PERIOD_S) if is_available else UNAVAILABLE_PERIOD_S)

    def _report_failures(self) -> None:
        """Keep etcd's last error. It is a problem of its own unless an outage or a lasting rejection explains it."""
        state = self.node_state
        now = time.monotonic()
        failures = self.store.failures.list_recent(now).get(REQUESTS)
        error = failures.error if failures else ""
        is_rejected = isinstance(error, StoreRejected)
        is_outage = not state.etcd_available and now - state.etcd_status_since >= HARMLESS_OUTAGE_S
        found = {}
        if failures is None or (is_rejected and state.shown_rejection):
            self.store.failures.clear()
            cause = ETCD_UNREACHABLE
        elif isinstance(error, StoreOverloaded):
            cause = found[REQUESTS] = Cause(
                Reason.ETCD_OVERLOADED, Message("etcd is overloaded", "etcd 过载"), str(error)
            )
        elif failures.is_frequent and not is_outage:
            cause = found[REQUESTS] = Cause(
                Reason.ETCD_ERRORS, Message("requests to etcd often fail", "对 etcd 的请求频繁失败"), str(error)
            )
        elif is_rejected:
            cause = Cause(Reason.ETCD_ERRORS, Message("etcd rejects requests", "etcd 拒绝请求"), str(error))
        else:
            cause = replace(ETCD_UNREACHABLE, detail=str(error))
        state.etcd_error = state.redact_cause(cause) if cause.detail else cause
        report_problems(state, self.events, "etcd", found)

    async def _read_data_id(self) -> str:
        """Read the ID of etcd's data, and write one if there is none. Empty if that is not possible yet."""
        listing = await self.store.list(self.key)
        kv = next((item for item in listing.items if item.key == self.key), None)
        data_id = _parse_id(kv)
        previous_version = self._store_version
        self._store_version = listing.store_version
        if data_id == self._data_id and listing.store_version < previous_version:
            detail = Message(
                "revision {0} after {1}",
                "etcd 的 revision 从 {1} 回退到 {0}",
                listing.store_version,
                previous_version,
            )
            cause = Cause(
                Reason.ETCD_DATA_LOST,
                Message("was restored from an older copy", "已从较旧的副本恢复"),
                detail,
                "etcd",
            )
            self.node_state.etcd_failure = Failure(time.monotonic(), cause)
            self._emit_change(EventType.ETCD_DATA_LOST, cause)
        if (not data_id or not self._data_id) and not await self._migrate_keys():
            return ""
        if data_id:
            return data_id
        # If the key has an invalid value, it was overwritten, and the data is still the same.
        new_id = (self._data_id if kv is not None else "") or uuid.uuid4().hex
        compare = mod_is(self.key, kv.mod_revision if kv is not None else 0)
        try:
            with self.node_state.rejected_writes.observe("the ID of its data"):
                await self.store.txn([compare], [Put(self.key, new_id.encode())])
        except StoreRejected:
            return ""
        return _parse_id(await self.store.get(self.key))

    async def _migrate_keys(self) -> bool:
        """Return whether the keys can be used."""
        try:
            with self.node_state.rejected_writes.observe("the migration of its keys"):
                blocker = await self.migrate() if self.migrate else ""
        except StoreRejected:
            return False
        if blocker and blocker != self._migration_blocker:
            self.events.emit("yrnode", EventType.PROTOCOL_MISMATCH, Cause(Reason.NODES_DIFFER, blocker))
        elif self._migration_blocker and not blocker:
            self.events.emit("yrnode", EventType.PROTOCOL_MISMATCH_RESOLVED, Cause(Reason.RECOVERED, ""))
        self._migration_blocker = blocker
        return not blocker

    def _update_status(self, available: bool, detail: str = "", data_id: str = "") -> None:
        state = self.node_state
        now = time.monotonic()
        previous_id = self._data_id
        self._data_id = data_id or self._data_id
        if available is not state.etcd_available:
            outage_s = now - state.etcd_status_since
            state.etcd_available = available
            state.etcd_status_since = now
            self._available_since = now
            if available:
                if outage_s >= HARMLESS_OUTAGE_S:
                    self.store.failures.clear()
                if previous_id and outage_s >= HARMLESS_OUTAGE_S:
                    self._record_outage(outage_s, now)
                cause = Cause(
                    Reason.RECOVERED,
                    Message("after an outage of {:.1f} s", "中断了 {:.1f} 秒", outage_s) if previous_id else "",
                )
                self._emit_change(EventType.ETCD_AVAILABLE, cause)
            else:
                self._emit_change(
                    EventType.ETCD_UNAVAILABLE, Cause(Reason.CHECK_FAILED, Message("no response", "无响应"), detail)
                )
        if previous_id and self._data_id != previous_id:
            state.etcd_status_since = now
            cause = Cause(
                Reason.ETCD_DATA_LOST,
                Message("data ID is {} instead of {}", "数据 ID 为 {}，而非 {}", self._data_id, previous_id),
            )
            self._emit_change(EventType.ETCD_DATA_LOST, cause)

    def _record_outage(self, outage_s: float, now: float) -> None:
        """Keep a loss of data that was found at the end of the outage: it explains more."""
        self.outage_ended.set()
        known = self.node_state.etcd_failure
        if known is None or known.at < now - outage_s:
            cause = Cause(
                Reason.CHECK_FAILED,
                Message("was unavailable for {:.0f} s", "曾有 {:.0f} 秒不可用", outage_s),
                component="etcd",
            )
            self.node_state.etcd_failure = Failure(now, cause)

    async def check_alarms(self) -> None:
        """Check whether etcd rejects writes, and report a change.

        An alarm of any member makes etcd reject all writes, while reads and leases continue to work. Without an
        alarm, it may reject single ones.
        """
        state = self.node_state
        previous = state.shown_rejection
        had_alarm = state.write_rejection is not None
        # While etcd is unavailable, its alarms remain.
        with contextlib.suppress(StoreError):
            state.write_rejection = await self._read_alarms()
        if had_alarm or state.write_rejection:
            # The alarm explains all rejections until its end.
            state.rejected_writes.clear()
        now = time.monotonic()
        grant_commands = build_grant_commands(self.get_etcdctl(), self.prefixes)
        state.rejected_write = state.rejected_writes.find_lasting(now, grant_commands)
        if current := state.shown_rejection:
            # The advice changes with the size of the database, the message does not.
            if previous is None or previous.message != current.message:
                cause = Cause(Reason.CHECK_FAILED, current.message, "; ".join(current.advice))
                self._emit_change(EventType.ETCD_WRITES_REJECTED, cause)
        elif previous is not None:
            state.writes_accepted_since = now
            cause = Cause(Reason.RECOVERED, Message("after {:.0f} s", "历时 {:.0f} 秒", now - previous.since))
            self._emit_change(EventType.ETCD_WRITES_ACCEPTED, cause)

    async def _read_alarms(self) -> WriteRejection | None:
        alarms = await self.store.alarms()
        if not alarms:
            return None
        status = replace(await self.store.status(), alarms=alarms)
        previous = self.node_state.write_rejection
        since = time.monotonic() if previous is None else previous.since
        return WriteRejection(since, format_alarms(alarms), build_alarm_commands(status, self.get_etcdctl()))

    def _emit_change(self, event: EventType, cause: Cause) -> None:
        self.events.emit("etcd", event, cause)
        self.node_state.wake.set()


def _parse_id(kv: KeyValue | None) -> str:
    """Return an empty string if there is no valid ID."""
    try:
        return codec.decode_data_id(kv.value) if kv is not None else ""
    except codec.InvalidValueError:
        return ""
