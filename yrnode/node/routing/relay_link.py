"""Connect the check of the relay to this node's state."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from yrnode.config.cluster import Cluster
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.incident import PoisonRequest
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.model.text import shorten_names
from yrnode.model.traffic import OpenCounts, RelayUsage, sum_by_key, sum_relay_counts
from yrnode.node.problems import report_problems
from yrnode.node.routing.access_rules import build_access_rules
from yrnode.node.routing.relay_routes import build_routes
from yrnode.node.state import NodeState
from yrnode.policy.components.routers import FINISH_REQUESTS_S, get_entrance
from yrnode.policy.routing.recent_requests import RecentRequests, RunningRequests, SampledRequest
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.relay.protocol.messages import (
    AccessLogSettings,
    NamedKeyEntry,
    QueueWait,
    RelayClusterState,
    RelayLimit,
    RelayReport,
    RelayRoutes,
)
from yrnode.relay.protocol.request_record import RequestRecord
from yrnode.relay.protocol.sample import RecordSample
from yrnode.relay.protocol.saturation import OVERLOAD_LASTS_S
from yrnode.store import codec
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import DROPS
from yrnode.util.timing import wait_for_event

MAX_PUBLISHED = 16
OVERLOAD = Cause(
    Reason.OVERLOAD,
    Message("the service is overloaded", "服务过载"),
    Message(
        "requests get status 429 or 503, and wait in the relay; add a replica, or let the ranks queue more requests",
        "请求收到状态码 429 或 503，并在中继中等待；请增加副本，或允许 rank 排队更多请求",
    ),
)
LONG_WAIT_S = 30.0
"""A longer wait in the fair queue is an overload. The problem stays for this time too, so that it does not flap."""
LIMIT_DETAILS: dict[RelayLimit, str] = {
    "processes": Message(
        "requests are delayed or get status 503; raise it if the host has idle cores",
        "请求被延迟或收到状态码 503；若主机有空闲 CPU 核，请调高该值",
    ),
    "max_bytes": Message(
        "requests get status 503; raise it if the ranks serve and the host has the memory",
        "请求收到状态码 503；若 rank 正常且主机内存充足，请调高该值",
    ),
    "max_waiting": Message(
        "requests get status 503; fix any outage first, and otherwise add a replica",
        "请求收到状态码 503；请先排除服务中断，否则请增加副本",
    ),
}


@dataclass
class RelayLink:
    state: NodeState
    events: EventLog
    get_cluster: Callable[[], Cluster]
    observe_totals: Callable[[Sequence[RelayReport]], None] = lambda _: None
    requests: RecentRequests = field(default_factory=RecentRequests)
    _reports: Sequence[RelayReport] = ()
    _other_reports: Sequence[RelayReport] = ()
    """Those of the instances beside the active one."""
    _late_until: float = 0.0
    _long_waits: dict[str, tuple[float, Cause]] = field(default_factory=dict)
    """By the groups for which requests have waited: when that was reported last, and the problem."""

    def build_relay_state(self) -> RelayClusterState:
        snapshot = self.state.create_snapshot(time.monotonic())
        rules = build_access_rules(self.get_cluster(), snapshot)
        self._record_router_key(is_outdated=rules is not None and rules["has_outdated_router"])
        return {
            **build_relay_state(snapshot),
            **self._build_key_update(),
            **_describe_active(snapshot),
            **build_routes(self.get_cluster(), snapshot.relay_backends),
            "access": rules,
            "access_log": build_log_settings(self.get_cluster(), snapshot.components[get_entrance(snapshot)].spec),
        }

    async def wait_for_change(self, timeout_s: float) -> None:
        await wait_for_event(self.state.relay_wake, timeout_s)
        self.state.relay_wake.clear()

    def _build_key_update(self) -> RelayRoutes:
        """Return the named keys only while a process reports others, because there may be thousands."""
        keys = self.state.named_keys
        reports = (*self._reports, *self._other_reports)
        if keys is None or all(report["keys_digest"] == keys.digest for report in reports):
            return {}
        by_hash = {each: NamedKeyEntry(name=key.name, models=list(key.models)) for each, key in keys.valid.items()}
        return {"named_keys": {"by_hash": by_hash, "digest": keys.digest, "sent_at": time.monotonic()}}

    def record_other_reports(self, reports: Mapping[str, Sequence[RelayReport]], prepared: Collection[str]) -> None:
        """Record the reports of the other instances. `prepared`: those that have all ranks and rules."""
        self._other_reports = [report for own in reports.values() for report in own]
        self.state.has_overlapping_relays = bool(self._other_reports)
        self._record_open_requests()
        now = time.monotonic()
        with self.state.catch("request records"):
            ended = (sample for report in self._other_reports for sample in report["samples"])
            self.requests.add(_load_samples(ended, now), now)
        self._record_key_digest()
        digests = {report["keys_digest"] for report in self._reports}
        self.state.prepared_relays = frozenset(
            instance for instance in prepared if {report["keys_digest"] for report in reports[instance]} == digests
        )

    def record_end(self, instance: str) -> None:
        """Record that the check of an instance has ended. Nothing changes if a successor has taken over."""
        if not any(view.succession and view.instance != instance for view in self.state.components.values()):
            self.record_other_reports({}, ())
            self.record_reports(())
            self.record_delivery(None)

    def _record_key_digest(self) -> None:
        # A revocation counts only once it has also reached the relays that leave.
        reports = (*self._reports, *self._other_reports) if self._reports else ()
        digests = {report["keys_digest"] for report in reports}
        digest = digests.pop() if len(digests) == 1 else ""
        if digest != self.state.relay_keys:
            self.state.relay_keys = digest
            self.state.wake.set()

    def record_delivery(self, delivered: RelayClusterState | None) -> None:
        """Record the ranks that all processes have received. `delivered` is None after the end of the relay."""
        urls = None
        if delivered and "backends" in delivered:
            backends = (*delivered["backends"], *delivered.get("stage_backends", ()))
            urls = frozenset(backend["url"] for backend in backends)
        if urls != self.state.delivered_backends:
            self.state.delivered_backends = urls
            self.state.wake.set()

    def _record_router_key(self, *, is_outdated: bool) -> None:
        if is_outdated != self.state.has_outdated_router:
            self.state.has_outdated_router = is_outdated
            cause = Cause(
                Reason.DEGRADED,
                Message(
                    "has a different API key than a group until yrnode rollout finishes",
                    "在 yrnode rollout 完成之前，其 API 密钥与某个组不一致",
                ),
                "",
                ROUTER,
            )
            found = {ROUTER: cause} if is_outdated else {}
            report_problems(self.state, self.events, "router key", found)
            self.state.wake.set()

    def record_reports(self, reports: Sequence[RelayReport]) -> None:
        """Record the reports of all processes of the relay. There are none after its end."""
        state = self.state
        # An error in what only describes the traffic must not fail the relay's check.
        with state.catch("request records"):
            self._record_requests(reports)
        reports = _select_latest(reports, self._reports)
        self._report_replacements(reports)
        self._reports = reports
        self._record_open_requests()
        self._record_key_digest()
        if not reports:
            self._late_until = 0.0
            self._record_router_key(is_outdated=False)
        else:
            self.observe_totals(reports)
        relay = state.find_relay()
        of_dead_processes = {"lost": state.relay_losses.count_lost(relay.instance if relay else "")}
        counts = [report["counts"] for report in reports]
        state.relay_counts = sum_relay_counts([*counts, of_dead_processes]) if reports else None
        state.relay_usage = tuple(
            RelayUsage(report["buffered_bytes"], report["cpu_s"], report["refusals"], report["busiest_clients"])
            for report in reports
        )
        record_dropped_lines(state, reports)
        self._record_overload()
        found = [codec.load_record(PoisonRequest, each) for report in reports for each in report["convictions"]]
        if (requests := tuple(found[-MAX_PUBLISHED:])) != state.poison_requests:
            state.poison_requests = requests
            now = time.monotonic()
            entrance = get_entrance(state.create_snapshot(now))
            problems = {request.fingerprint: _explain(request, entrance) for request in requests}
            report_problems(state, self.events, "relay", problems)
            state.wake.set()

    def _report_replacements(self, reports: Sequence[RelayReport]) -> None:
        for number, (report, earlier) in enumerate(zip(reports, self._reports, strict=False)):
            if report["replacements"] > earlier["replacements"]:
                relay = get_entrance(self.state.create_snapshot(time.monotonic()))
                message = Message(
                    "process {} has ended, and its open requests are lost; see yrnode logs {}",
                    "进程 {} 已退出，其在途请求已丢失；请查看 yrnode logs {}",
                    number,
                    relay,
                )
                self.events.emit(relay, EventType.PROCESS_REPLACED, Cause(Reason.EXITED, message))

    def _record_open_requests(self) -> None:
        """Add up the open requests of all instances, because an earlier one finishes its own after a handover."""
        reports = [report["running"] for report in (*self._reports, *self._other_reports)]
        # Delete in 0.9.0: a relay of 0.7.0 lacks the key.
        is_known = reports and all("by_key" in report for report in reports)
        self.state.open_by_key = sum_by_key(OpenCounts, (each["by_key"] for each in reports)) if is_known else None

    def _record_requests(self, reports: Sequence[RelayReport]) -> None:
        now = time.monotonic()
        ended = (sample for report in reports for sample in report["samples"])
        self.requests.add(_load_samples(ended, now), now)
        running = [report["running"] for report in _select_latest(reports, self._reports)]
        self.requests.running = RunningRequests(
            frozenset(group for each in running for group in each["groups"]),
            tuple(_load_samples((sample for each in running for sample in each["compared"]), now)),
            tuple(_load_samples((sample for each in running for sample in each["silent"]), now)),
        )
        self.requests.is_recorded = bool(reports)

    def record_late_report(self) -> None:
        """Record that a process is too busy to report in time."""
        self._late_until = time.monotonic() + OVERLOAD_LASTS_S
        self._record_overload()

    def _record_overload(self) -> None:
        limits = {limit for report in self._reports for limit in report["reached_limits"]}
        if time.monotonic() < self._late_until:
            limits.add("processes")
        problems: dict[str, Cause] = {
            limit: Cause(
                Reason.OVERLOAD,
                Message("the relay has reached its limit router.relay.{}", "中继已达到上限 router.relay.{}", limit),
                detail,
            )
            for limit, detail in LIMIT_DETAILS.items()
            if limit in limits
        }
        if any(report["is_overloaded"] for report in self._reports):
            problems["overload"] = OVERLOAD
        problems |= self._update_long_waits()
        if problems != {key: each.cause for key, each in self.state.problems.get("overload", {}).items()}:
            self.state.is_overloaded = "overload" in problems
            self.state.is_relay_busy = "processes" in problems
            report_problems(self.state, self.events, "overload", problems)
            self.state.wake.set()

    def _update_long_waits(self) -> dict[str, Cause]:
        now = time.monotonic()
        waits = (wait for report in self._reports for wait in report["longest_waits"])
        # A process that knows the holder of the seats comes last, and so prevails.
        for wait in sorted(waits, key=lambda wait: wait["holder"]):
            if wait["waited_s"] >= LONG_WAIT_S:
                self._long_waits[" ".join(wait["groups"])] = now, self.state.redact_cause(_explain_wait(wait))
        self._long_waits = {key: each for key, each in self._long_waits.items() if now - each[0] < LONG_WAIT_S}
        return {f"queue of {key}": cause for key, (_, cause) in self._long_waits.items()}


def _explain_wait(wait: QueueWait) -> Cause:
    message = Message(
        "requests wait more than {0:g} s for a seat at {1}",
        "请求在 {1} 的排队时间超过 {0:g} 秒",
        LONG_WAIT_S,
        shorten_names(wait["groups"]),
    )
    if not wait["holder"]:
        return Cause(
            Reason.OVERLOAD,
            message,
            Message("no client holds most of the seats; add a replica", "没有客户端占用大部分并发额度；请增加副本"),
        )
    advice = Message(
        "list its requests with yrnode requests --open; --cancel ends them, and max_tokens limits their length",
        "可用 yrnode requests --open 列出其请求，用 --cancel 终止，用 max_tokens 限制长度",
    )
    return Cause(
        Reason.OVERLOAD,
        message,
        Message(
            "client {} holds most of the seats; {}", "客户端 {} 占用了大部分并发额度；{}", wait["holder"], advice
        ),
    )


def _load_samples(samples: Iterable[RecordSample], now: float) -> Iterator[SampledRequest]:
    for sample in samples:
        weight = sample["count"] / len(sample["records"])
        yield from (SampledRequest(codec.load_record(RequestRecord, each), now, weight) for each in sample["records"])


def _select_latest(reports: Sequence[RelayReport], known: Sequence[RelayReport]) -> Sequence[RelayReport]:
    """Return the newer report of each process of the relay.

    A late exchange may end after a later one. Its lower counters would look like a restart.
    """
    if len(reports) != len(known):
        return reports
    return [max(pair, key=_get_report_time) for pair in zip(reports, known, strict=True)]


def _get_report_time(report: RelayReport) -> float:
    return report["reported_at"]


def _describe_active(snapshot: Snapshot) -> RelayRoutes:
    relay = snapshot.components.get(get_entrance(snapshot))
    if relay is None or not relay.instance:
        return {}
    drain_s = relay.succession.drain_s if relay.succession else FINISH_REQUESTS_S
    return {"active": {"instance": relay.instance, "drain_s": drain_s, "sent_at": snapshot.now}}


def _explain(request: PoisonRequest, component: str) -> Cause:
    detail = f"it has crashed the engine repeatedly, last in {request.incident or 'an incident'}"
    return Cause(Reason.DEADLY_REQUEST, Message("refuses request {}", "拒绝请求 {}", request), detail, component)


def build_log_settings(cluster: Cluster, relay: ComponentSpec | None) -> AccessLogSettings:
    directory = relay.access_log_dir if relay else None
    if cluster.router is None or directory is None:
        return AccessLogSettings(directory="", max_bytes=0)
    return AccessLogSettings(directory=str(directory), max_bytes=cluster.router.access_log_size)


def record_dropped_lines(state: NodeState, reports: Sequence[RelayReport]) -> None:
    """Record the lines that the relay has dropped.

    Only those that the disk has not taken are a problem, because an operator cannot fix a flood.
    """
    drops = [report["dropped_lines"] for report in reports]
    counts = {"flood": sum(each["flood"] for each in drops), "disk": sum(each["disk"] for each in drops)}
    new_lines = counts["disk"] - state.dropped_access_lines.get("disk", counts["disk"])
    if new_lines > 0:
        DROPS.add("lines of the access log", max(each["error"] for each in drops), new_lines)
    state.dropped_access_lines = counts if drops else {}
