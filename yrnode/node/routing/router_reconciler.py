"""Add and remove backends of the router until it has the desired ones. Runs on each node that has a router."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from yrnode.config.layout import get_router_url
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import RUNNING
from yrnode.model.message import Message
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, Role, RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.model.terms import name_state
from yrnode.model.text import shorten_names
from yrnode.node import background
from yrnode.node.routing.router_access import RouterAccess
from yrnode.node.state import NodeState
from yrnode.policy.components.routers import may_restart_unnoticed
from yrnode.policy.routing.backends import (
    BackendChange,
    Operation,
    evaluate_backends,
    plan_changes,
    select_relay_backends,
    update_known_backends,
)
from yrnode.programs.router.router_api import RouterBusy, RouterClient, RouterError
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import FAILURES
from yrnode.util.timing import compute_backoff, wait_for_event

_REQUEST_KINDS = {
    Role.REGULAR: Message("regular", "常规"),
    Role.PREFILL: Message("prefill", " prefill "),
    Role.DECODE: Message("decode", " decode "),
}
_READ = "read the ranks of the router"
_CHANGE = "change the ranks of the router"
MAX_RANK_EVENTS = 4
"""More changes of one group at once are one event, so that a restart of all groups does not flush the history."""
RECONCILE_PERIOD_S = 1.0
CONFIRM_PERIOD_S = 0.2
"""Used while the router starts, and after a change was requested."""
MIN_PERIOD_S = 0.05
REQUEST_TIMEOUT_S = 2.0
ADD_TIMEOUT_S = 5.0
MIN_RETRY_DELAY_S = 1.0
MAX_RETRY_DELAY_S = 30.0
BUSY_ATTEMPTS = 3
"""The sample proxy may be idle for a moment."""
REPORTED_REFUSALS = 5
"""After this many refusals, which take 15 s, a busy proxy is a problem."""
MAX_FOREIGN_BACKENDS = 20
"""So many are reported, and removed in one reconcile."""
READD_CONFIRMED_S = 10.0
"""A draining backend that was added again counts as serving if it is still listed after this time. One version of the
sample proxy keeps such a backend, another removes it after its last request, and neither reports which it does."""


@dataclass
class ObservedBackends:
    """What one instance of the router does with its backends, by URL. Times are monotonic seconds.

    `draining`: removed by this node, but listed until the last request has finished. `readded_at`: added again while
    draining. `removed_at`: removed by another node or an operator, for a reason that is not known here. `foreign`:
    listed at some time, but not added by yrnode.
    """

    listed: frozenset[str] = frozenset()
    draining: set[str] = field(default_factory=set)
    readded_at: dict[str, float] = field(default_factory=dict)
    removed_at: dict[str, float] = field(default_factory=dict)
    foreign: frozenset[str] = frozenset()

    @property
    def serving(self) -> frozenset[str]:
        return self.listed - self.draining

    def update(self, listed: frozenset[str], desired_absent: Collection[str], now: float) -> None:
        """Compare the router's present list with the previous one."""
        removed = dict.fromkeys(self.serving - listed - self.readded_at.keys(), now)
        self.removed_at = {
            url: at
            for url, at in {**self.removed_at, **removed}.items()
            if url not in listed and url not in desired_absent
        }
        kept = {url for url, at in self.readded_at.items() if now - at >= READD_CONFIRMED_S}
        self.draining = (self.draining & listed) - kept
        self.readded_at = {url: at for url, at in self.readded_at.items() if url in listed}
        self.listed = listed

    def update_foreign(self, own: Collection[str]) -> None:
        """Record the foreign backends. One that is gone is still reported, because it may have got an API key."""
        found = self.foreign.union(self.serving).difference(own)
        self.foreign = frozenset(sorted(found, key=lambda url: (url not in self.listed, url))[:MAX_FOREIGN_BACKENDS])

    def record_add(self, url: str, now: float) -> None:
        if url in self.draining:
            self.readded_at.setdefault(url, now)

    def record_removal(self, url: str) -> None:
        self.draining.add(url)
        self.readded_at.pop(url, None)


@dataclass(frozen=True)
class Retry:
    """The next request of a change, if the router does not list it by `at` (monotonic seconds)."""

    at: float = 0.0
    attempts: int = 0
    is_refused: bool = False
    """The last attempt has found the router busy."""


class RouterReconciler:
    """Adds and removes backends until the router has the desired ones, and reports what has changed."""

    def __init__(self, node_state: NodeState, access: RouterAccess, events: EventLog) -> None:
        self._node_state = node_state
        self._access = access
        self._events = events
        self._last_inputs: object = None
        self._relay_inputs: object = None
        self._desired: dict[str, DesiredBackend] = {}
        self._removal_reasons: dict[str, str] = {}
        self._wake = asyncio.Event()
        self._instance = ""
        self._adopted: bool | None = None
        self._observed = ObservedBackends()
        self._registered: set[str] = set()
        self._is_restoring = False
        self._retries: dict[tuple[str, Operation], Retry] = {}
        self._pending_adds: dict[str, asyncio.Task[str]] = {}

    def update_desired_state(self, snapshot: Snapshot) -> None:
        """Evaluate which backends the router should have, and wake the reconcile loop if anything has changed."""
        former = dict.fromkeys(
            self._access.former_backends,
            DesiredBackend(Desired.ABSENT, Message("of a previous revision", "属于此前的修订版本")),
        )
        desired = evaluate_backends(self._access.backends, snapshot) | former
        router = snapshot.components.get(ROUTER)
        self._node_state.relay_backends = select_relay_backends(self._access.backends, desired, snapshot)
        # These tell the relay where requests may go, and why others have failed.
        relay_inputs = self._node_state.relay_backends, snapshot.cluster.records, snapshot.router
        if relay_inputs != self._relay_inputs:
            self._relay_inputs = relay_inputs
            self._node_state.relay_wake.set()
        inputs = (desired, self._node_state.delivered_backends, router and (router.instance, router.state))
        if inputs != self._last_inputs:
            self._last_inputs = inputs
            self._set_desired_backends(desired)
            self._wake.set()

    def _set_desired_backends(self, desired: dict[str, DesiredBackend]) -> None:
        self._desired = desired
        self._set_known_backends(self._node_state.known_backends)
        absent = {url: backend.reason for url, backend in desired.items() if backend.state is Desired.ABSENT}
        # Keep the first reason: "killed by SIGKILL" explains a removal, the "starting" that follows does not.
        self._removal_reasons = {url: self._removal_reasons.get(url, reason) for url, reason in absent.items()}

    def _set_known_backends(self, urls: frozenset[str]) -> None:
        known = update_known_backends(urls, self._desired)
        if known != self._node_state.known_backends:
            self._node_state.known_backends = known
            self._node_state.wake.set()

    def _follow_changes_of_others(self, listed: frozenset[str]) -> None:
        """Update the known backends with what others have added or removed.

        Without a decision, the router keeps what an earlier daemon, a rank's own node or an operator has left.
        """
        observed = self._observed
        kept = frozenset() if self._adopted else self._node_state.known_backends - (observed.serving - listed)
        # A new instance of the sample proxy lists all backends.
        added = frozenset() if self._is_restoring else listed - observed.listed
        self._set_known_backends(kept | added)

    async def run(self) -> None:
        """Reconcile when the desired state changes, and at least once per RECONCILE_PERIOD_S."""
        try:
            while True:
                delay_s = await self._reconcile()
                await asyncio.sleep(MIN_PERIOD_S)
                await wait_for_event(self._wake, delay_s)
                self._wake.clear()
        finally:
            await self._cancel_adds()

    async def _reconcile(self) -> float:
        """Request the changes that the router's backends need. Return the seconds until the next reconcile."""
        router = self._node_state.components.get(ROUTER)
        client = self._access.clients.get(self._node_state.node_name)
        if router is None or (client is None and not router.spec.is_relay):
            self._publish_status(
                Message("yrnode cannot manage the backends of this kind of router", "yrnode 无法管理此类路由的后端")
            )
            return RECONCILE_PERIOD_S
        if self._adopted is None:
            # An adopted router had its backends before yrnode was restarted.
            self._adopted = bool(router.instance) and not router.exit_unobserved
        if router.state not in RUNNING or router.exit_cause is not None or not router.instance:
            self._publish_status(Message("router is {}", "路由{}", name_state(router.state)))
            return RECONCILE_PERIOD_S
        if router.succession is not None and self._instance:
            # A relay's successor has the same backends.
            self._instance = router.instance
        if router.instance != self._instance:
            await self._cancel_adds()
            self._reset_observed_state(router.instance)
        # The relay bypasses a router that has an earlier key than the replicas.
        is_bypassed = self._node_state.has_outdated_router and not self._node_state.router_layout.decode
        if client is None or is_bypassed:
            self._report_relay_backends()
            return RECONCILE_PERIOD_S
        return await self._change_backends(client, router)

    def _report_relay_backends(self) -> None:
        """Report the backends that the relay has received.

        A relay gets its whole list with each check, so no change has to be requested.
        """
        if (urls := self._node_state.delivered_backends) is not None:
            self._observed = ObservedBackends(urls)
            self._emit_changes()
            self._publish_status("")

    async def _change_backends(self, client: RouterClient, router: ComponentView) -> float:
        """Use the router's API. Return the seconds until the next reconcile."""
        try:
            # A router that starts does not listen yet.
            with FAILURES.attempt(_READ, *(() if router.missing_gates else (RouterError,))):
                listed = await client.list_backends(REQUEST_TIMEOUT_S)
        except RouterError as e:
            # The router's health check decides whether it is restarted.
            self._publish_status(str(e))
            return CONFIRM_PERIOD_S if router.missing_gates else RECONCILE_PERIOD_S
        if self._node_state.components.get(ROUTER, router).instance != self._instance:
            return 0.0
        now = time.monotonic()
        self._follow_changes_of_others(listed)
        self._observed.update(listed, self._removal_reasons.keys(), now)
        self._drop_completed_retries()
        self._emit_changes()
        removed_for_s = {url: now - at for url, at in self._observed.removed_at.items()}
        decided = [status for status in self._list_statuses() if status.backend.url in self._desired]
        changes = plan_changes(decided, self._node_state.known_backends, removed_for_s)
        changes += self._plan_foreign_removals()
        self._is_restoring = False
        due = [c for c in changes if now >= self._get_retry(c).at and c.backend.url not in self._pending_adds]
        is_changing = bool(due or self._pending_adds)
        error = await self._request_changes(client, due)
        retries = {change.backend.rank: self._get_retry(change) for change in changes}
        refusals = {rank: retry.attempts for rank, retry in retries.items() if retry.is_refused}
        # A refusal has a problem of its own.
        if error and not refusals:
            FAILURES.add(_CHANGE, error)
        elif not changes:
            FAILURES.end(_CHANGE)
        self._publish_status(error, tuple(rank for rank in refusals if refusals[rank] >= REPORTED_REFUSALS))
        return CONFIRM_PERIOD_S if is_changing else RECONCILE_PERIOD_S

    def _plan_foreign_removals(self) -> list[BackendChange]:
        observed = self._observed
        observed.update_foreign([status.backend.url for status in self._list_statuses()])
        urls = sorted(observed.foreign & observed.serving)
        backends = (Backend("a foreign backend", "", "", Role.REGULAR, url) for url in urls)
        return [BackendChange(backend, Operation.REMOVE) for backend in backends]

    def _reset_observed_state(self, instance: str) -> None:
        """Start over with a new instance of the router, which may have no backends or all of them."""
        self._adopted = self._adopted and not self._instance
        self._is_restoring = not self._adopted
        self._instance = instance
        self._observed = ObservedBackends()
        self._registered = set()
        self._retries = {}
        FAILURES.forget(_READ)
        FAILURES.forget(_CHANGE)

    def _drop_completed_retries(self) -> None:
        """Forget the changes that the router has made. If one is needed again, it is requested without delay."""
        listed = self._observed.listed
        serving = self._observed.serving
        self._retries = {
            (url, operation): retry
            for (url, operation), retry in self._retries.items()
            if (url not in serving if operation is Operation.ADD else url in listed)
        }

    def _emit_changes(self) -> None:
        """Emit the events for the backends that the router has added or removed since the last reconcile."""
        changes = []
        for status in self._list_statuses():
            backend = status.backend
            if status.serving and backend.url not in self._registered and status.desired.state is not Desired.ABSENT:
                self._registered.add(backend.url)
                if not self._adopted:
                    cause = Cause(
                        Reason.READY,
                        Message(
                            "{}; receives {} requests",
                            "{}；开始接收{}请求",
                            status.desired.reason,
                            _REQUEST_KINDS[backend.role],
                        ),
                    )
                    changes.append(((backend.group, EventType.BACKEND_ADDED), (backend, cause)))
            elif backend.url in self._registered and not status.serving:
                self._registered.remove(backend.url)
                message = self._removal_reasons.get(
                    backend.url, Message("requested by its own node or an operator", "应其所在节点或运维人员的请求")
                )
                changes.append(((backend.group, EventType.BACKEND_REMOVED), (backend, Cause(Reason.GROUP, message))))
        for (group, kind), found in group_pairs(changes).items():
            if len(found) > MAX_RANK_EVENTS:
                cause = replace(found[0][1], detail=shorten_names([backend.rank for backend, _ in found]))
                self._events.emit(group, kind, cause, instance=self._instance)
                continue
            for backend, cause in found:
                self._events.emit(backend.rank, kind, replace(cause, detail=backend.url), instance=self._instance)
        self._adopted = False

    def _list_statuses(self) -> list[BackendStatus]:
        unchanged = DesiredBackend(Desired.UNCHANGED, "")
        listed = self._observed.listed
        draining = self._observed.draining
        former = [b for url, b in self._access.former_backends.items() if url in listed or url in self._registered]
        return [
            BackendStatus(b, self._desired.get(b.url, unchanged), b.url in listed, b.url in draining)
            for b in (*self._access.backends, *former)
        ]

    def _get_retry(self, change: BackendChange) -> Retry:
        return self._retries.get((change.backend.url, change.operation), Retry())

    async def _request_changes(self, client: RouterClient, changes: list[BackendChange]) -> str:
        """Request the changes. Return the first error of a request that has ended, or an empty string.

        An add may wait seconds for a backend that does not respond, so it continues during later reconciles.
        Otherwise the status would list removed backends as serving, and the router would be blamed for its errors.
        """
        adds = self._pending_adds
        removals = []
        for change in changes:
            if change.operation is Operation.ADD:
                adds[change.backend.url] = asyncio.create_task(self._request_change(client, change))
            else:
                removals.append(self._request_change(client, change))
        errors = await asyncio.gather(*removals)
        if adds:
            await asyncio.wait(adds.values(), timeout=CONFIRM_PERIOD_S)
        errors += [adds.pop(url).result() for url, add in list(adds.items()) if add.done()]
        return next(filter(None, errors), "")

    async def _cancel_adds(self) -> None:
        adds, self._pending_adds = self._pending_adds, {}
        await background.cancel_tasks(*adds.values())

    async def _request_change(self, client: RouterClient, change: BackendChange) -> str:
        """Add or remove one backend. Return the error, or an empty string if the router accepted the change."""
        backend = change.backend
        attempts = self._get_retry(change).attempts + 1
        delay_s = compute_backoff(MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S, attempts)
        retry = Retry(time.monotonic() + delay_s, attempts)
        # The last refusal counts until this attempt has ended.
        self._retries[backend.url, change.operation] = replace(retry, is_refused=self._get_retry(change).is_refused)
        try:
            if change.operation is Operation.ADD:
                await client.add_backend(backend, ADD_TIMEOUT_S)
                self._observed.record_add(backend.url, time.monotonic())
            else:
                self._observed.record_removal(backend.url)
                await client.remove_backend(backend, REQUEST_TIMEOUT_S)
        except RouterError as e:
            if change.operation is Operation.REMOVE:
                self._observed.draining.discard(backend.url)
            elif isinstance(e, RouterBusy):
                retry = replace(retry, is_refused=True)
                if attempts >= BUSY_ATTEMPTS:
                    self._restart_behind_relay(backend.rank)
            return Message("cannot {0} {1}: {2}", "无法对 {1} 执行 {0}：{2}", change.operation.value, backend.rank, e)
        finally:
            self._retries[backend.url, change.operation] = retry
        return ""

    def _restart_behind_relay(self, rank: str) -> None:
        if may_restart_unnoticed(self._node_state.create_snapshot(time.monotonic())):
            cause = Cause(
                Reason.NOT_ROUTED,
                Message(
                    "it is too busy to add {} again; the relay holds the requests",
                    "路由繁忙，无法重新加入 {}；请求由中继暂存",
                    rank,
                ),
            )
            self._node_state.request_restart(ROUTER, cause)
            self._node_state.wake.set()

    def _publish_status(self, error: str, refused_ranks: tuple[str, ...] = ()) -> None:
        """Update the router's part of the status page."""
        state = self._node_state
        cluster = self._access.cluster
        if cluster.router is None or ROUTER not in state.components:
            state.router = None
            return
        statuses = self._list_statuses() if self._access.manages_backends else []
        backends = {status.backend.url: status for status in statuses}
        unknown = tuple(state.redact(url) for url in sorted(self._observed.foreign))
        status = RouterStatus(
            cluster.router.kind,
            get_router_url(cluster, state.node_name),
            backends,
            unknown,
            state.redact(error),
            time.monotonic(),
            refused_ranks,
        )
        if state.router is not None and _list_serving(state.router) == _list_serving(status):
            status = replace(status, changed_at=state.router.changed_at)
        else:
            state.wake.set()
        state.router = status


def _list_serving(status: RouterStatus) -> set[str]:
    return {url for url, backend in status.backends.items() if backend.serving}
