"""The gauges of `GET /metrics`. They are built from a snapshot at each scrape.

All names begin with `yrnode_`, and every series has the label `node`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from enum import Enum
from itertools import accumulate
from pathlib import Path

import psutil
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from yrnode.explain.incidents import outlook
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.low_resources import list_fullest_uses
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.parts import Condition
from yrnode.explain.status import readiness
from yrnode.explain.status.cache_stats import (
    DEFAULT_WINDOW_S,
    BreakerState,
    CacheHistory,
    CacheUse,
    classify_breaker,
    list_cache_stats,
)
from yrnode.explain.status.node_differences import compare_nodes
from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckHistory, CheckStatus
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.flag_check import FlagResult
from yrnode.model.group import GroupState, Phase
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import KEEPALIVED, ROUTER
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.npu import HEALTH_LEVELS, Npu
from yrnode.model.rank_start import StartOutcome
from yrnode.model.relay_losses import GAP_CAUSES
from yrnode.model.revision import get_number
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import component
from yrnode.policy.components.restart import HOST_CHECK
from yrnode.policy.group import prerequisites
from yrnode.policy.revisions.current import choose_current
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.spares.automatic import find_unavailability
from yrnode.relay.protocol.latencies import LatencyHistogram
from yrnode.relay.protocol.token_usage import UsageRow
from yrnode.telemetry.needed_actions import NeededAction, list_needed_actions

MetricTable = Mapping[str, tuple[str, str]]
"""By name: the labels besides `node`, and the help text."""

MAX_PENDING_KEYS = 10
GAUGES = {
    "service_state": ("state", "1 for the cluster's current state as seen from this node, 0 for the other states."),
    "incident_duration_seconds": ("incident kind culprit", "Time since the beginning of the open incident."),
    "incident_action_needed": ("incident", "1 while the open incident needs an operator, otherwise 0."),
    "action_needed": (
        " ".join(NeededAction._fields),
        "1 for each incident and problem that needs an operator. `specific_alert` is a rule that also covers it.",
    ),
    "problems": ("kind", "Number of current problems of this kind in the cluster."),
    "router_ready": (
        "router_node",
        "1 while the router on `router_node` serves, as seen from this node, otherwise 0.",
    ),
    "router_address_held": (
        "",
        "1 while this node holds the virtual IP (`router.address`), otherwise 0. Only with keepalived.",
    ),
    "relay_waiting_requests": ("", "Number of requests waiting in this node's relay."),
    "relay_queued_requests": ("", "Number of requests that this node's relay keeps because all ranks are full."),
    "relay_gaps": ("cause", "Number of periods in the last hour in which this node's relay lacks records or tokens."),
    "relay_gap_requests": (
        "cause",
        "Requests in these periods: lost in a crash or a reboot, or not logged on the disk.",
    ),
    "relay_buffered_bytes": ("process", "Size of the request bodies buffered in a process of this node's relay."),
    "node_ready": ("", "1 while every component that should run on this node is ready, otherwise 0."),
    "component_ready": ("component tier", "1 while the component is ready, otherwise 0."),
    "component_should_run": (
        "component tier",
        "1 while the component should run, 0 if an operator stopped it or its group continues without it.",
    ),
    "component_state": ("component tier state", "1 for the current state of the component, 0 for the other states."),
    "component_cause": (
        "component tier reason",
        "Always 1. The label `reason` explains the component's current state.",
    ),
    "standby_resident_bytes": ("component state", "Resident memory of the rank's standby process, if there is one."),
    "start_phase_seconds": (
        "component tier start_phase",
        "Time that the latest start of the rank has spent in the phase. It grows while the rank starts.",
    ),
    "start_weights_ratio": (
        "component tier",
        "Fraction of the weights that the rank has loaded. Only during loading.",
    ),
    "check_status": (
        "component tier check",
        "Latest result: 1 passed, 0 failed, -1 unknown or not tested.",
    ),
    "check_duration_seconds": ("component tier check", "Duration of the latest probe of the check."),
    "node_check_status": ("check", "Latest result of a check of the node itself: 1 passed, 0 failed, -1 unknown."),
    "resource_usage_ratio": (
        "component resource",
        "Highest usage of the resource limit among the component's processes. Shared limits have no component.",
    ),
    "resource_low": ("component resource", "1 while the resource is nearly used up, otherwise 0."),
    "npu_health": (
        "npu health",
        "1 for the current health of the NPU with this logical number, 0 for the others. Read once a minute.",
    ),
    "npu_memory_used_bytes": ("npu", "Device memory of the NPU that is in use. Read once a minute."),
    "npu_memory_total_bytes": ("npu", "Size of the NPU's device memory."),
    "group_generation": ("group", "Current generation of the group. It increases with each restart."),
    "group_state": ("group state", "1 for the current state of the group, 0 for the other states."),
    "group_lost_ranks": ("group", "Number of failed ranks that the group runs without until its next restart."),
    "group_waiting_for_peer": ("group peer", "1 while the group's start is waiting for the peer node, otherwise 0."),
    "config_revision": ("", "Number of the current revision of the cluster file, 0 before the first one."),
    "config_rejected": ("", "1 while this node or its vLLM rejects the current revision, otherwise 0."),
    "config_file_unapplied": ("", "1 while the cluster file on this node matches no applied revision, otherwise 0."),
    "running_revision": ("target", "Number of the revision that the group, cache, etcd or router runs."),
    "rollout_pending": (
        "target key",
        f"Always 1. A changed key that needs a rollout. Keys after the first {MAX_PENDING_KEYS} are `other`.",
    ),
    "rollout_returned": (
        "target",
        "1 if the target's pending change failed and was rolled back, otherwise 0.",
    ),
    "spare_available": ("spare", "1 while the spare could replace a node, otherwise 0."),
    "node_replacements": ("", "Number of node replacements so far. Only in a cluster that has or had spares."),
    "peer_up": ("peer", "1 while the peer node is registered in etcd, otherwise 0."),
    "peer_differences": (
        "peer",
        "Number of differences between the peer and this node, such as versions, models and hash seeds.",
    ),
    "etcd_available": ("", "1 while etcd responds to this node, otherwise 0."),
    "etcd_rejects_writes": ("", "1 while etcd rejects writes, because of an alarm or missing rights, otherwise 0."),
    "cache_hit_ratio": (
        "component tier cache window",
        "Fraction of the queried tokens that were found in the cache: local, external or effective (both combined).",
    ),
    "cache_use": ("component tier use", "1 for the rank's current cache usage state, 0 for the other states."),
    "cache_breaker_state": (
        "component state",
        "1 for the current state of the rank's circuit breaker (closed, open or missing), 0 for the others.",
    ),
    "failed_tasks": ("", "Number of internal tasks of yrnode that have failed and not recovered yet."),
    "daemon_resident_bytes": ("", "Resident memory of the yrnode daemon."),
    "daemon_open_files": ("", "Number of open file descriptors of the yrnode daemon."),
    "daemon_tasks": ("", "Number of running asyncio tasks of the yrnode daemon."),
    "certificate_expiry_timestamp_seconds": ("file", "Expiry of the certificate in the file, as Unix time."),
    "build_info": ("version", "Always 1. The version of yrnode."),
}

COUNTERS = {
    "cache_tokens": (
        "component tier cache result",
        "Number of tokens looked up in the cache (queries), and found in it (hits).",
    ),
    "cache_calls": (
        "component operation result",
        "Number of the rank's lookups, loads and saves in the external cache: succeeded, failed, missed or skipped.",
    ),
    "cache_breaker_openings": ("component", "Number of times that the rank's circuit breaker has opened."),
    "engine_recoveries": (
        "group",
        "Number of recoveries inside the engines that the group has begun since its last restart.",
    ),
    "relay_cpu_seconds": (
        "process",
        "CPU time of a process of this node's relay. A rate of 1 means that it is saturated.",
    ),
    "relay_dropped_log_lines": (
        "reason",
        "Requests that are missing from the access log of this node's relay, because of a flood or of the disk.",
    ),
    "key_requests": ("key model", "Inference requests that have used tokens at this node's relay, by API key."),
    "key_tokens": (
        "key model type",
        "Tokens of these requests: prompt, cached or completion. The cached ones are a part of the prompt's.",
    ),
    "key_uncounted_requests": (
        "key model type",
        "Requests that are missing from `yrnode_key_tokens_total`, because this type of their tokens is unknown.",
    ),
    "relay_refusals": ("reason", "Requests that this node's relay has rejected, by error code."),
    "relay_requests": (
        "outcome",
        "Requests of this node's relay: answered, refused or lost. Delayed and resumed are subsets of answered.",
    ),
}
"""The counters that are read from a snapshot too."""

HISTOGRAMS = {
    "relay_ttft_seconds": (
        "api model",
        "Time to first token (TTFT) of streams, from their arrival at this node's relay. Waits are included.",
    ),
    "relay_tpot_seconds": ("api model", "Mean time per output token (TPOT) of each stream that the relay completed."),
    "relay_duration_seconds": ("api model", "Duration of each inference request that the relay completed."),
}
"""The histograms, which the relay fills."""
STATUS_VALUES = {CheckStatus.OK: 1, CheckStatus.FAIL: 0, CheckStatus.UNKNOWN: -1}


class MetricFamilies:
    """The samples of some gauges and counters in one scrape."""

    def __init__(self, node: str, gauges: MetricTable, counters: MetricTable) -> None:
        self._node = node
        self._families = {
            name: family(f"yrnode_{name}", text, labels=("node", *labels.split()))
            for family, table in ((GaugeMetricFamily, gauges), (CounterMetricFamily, counters))
            for name, (labels, text) in table.items()
        }

    def list_families(self) -> Iterable[Metric]:
        return self._families.values()

    def set(self, name: str, value: float, *labels: str) -> None:
        self._families[name].add_metric([self._node, *labels], float(value))


class Gauges(MetricFamilies):
    """The samples of this file's tables in one scrape."""

    def __init__(self, node: str) -> None:
        super().__init__(node, GAUGES, COUNTERS)
        self._histograms = {
            name: HistogramMetricFamily(f"yrnode_{name}", text, labels=("node", *labels.split()))
            for name, (labels, text) in HISTOGRAMS.items()
        }

    def list_families(self) -> Iterable[Metric]:
        return [*super().list_families(), *self._histograms.values()]

    def _set_one_of(self, name: str, values: type[Enum], present: Enum, *labels: str) -> None:
        for value in values:
            self.set(name, value is present, *labels, value.value)

    def set_node(self, snapshot: Snapshot) -> None:
        """Set everything that the snapshot shows."""
        self._set_overview(snapshot)
        self._set_revisions(snapshot)
        self.set("node_ready", readiness.is_node_ready(snapshot))
        self.set("etcd_available", snapshot.etcd_available)
        self.set("etcd_rejects_writes", snapshot.shown_rejection is not None)
        self.set("failed_tasks", len(snapshot.failed_tasks))
        for name, history in snapshot.node_checks.items():
            # The alert YrnodeDiskTrouble takes any other name for that of a directory.
            if name != HOST_CHECK:
                self.set("node_check_status", STATUS_VALUES[history.last_result.status], name)
        for view in snapshot.components.values():
            self._set_component(view, snapshot)
        for use in list_fullest_uses(snapshot):
            self.set("resource_usage_ratio", use.ratio, use.component, use.resource.value)
            self.set("resource_low", use.low_since is not None, use.component, use.resource.value)
        for rank, standby in snapshot.standbys.items():
            self.set("standby_resident_bytes", standby.memory_bytes, rank, standby.state.value)
        for npu in snapshot.npus.devices if snapshot.npus else ():
            self._set_npu(npu)
        for group in snapshot.groups.values():
            self.set("group_generation", group.record.generation, group.name)
            self.set("engine_recoveries", group.record.recovery.count, group.name)
            self.set("group_lost_ranks", len(group.record.recovery.lost_ranks), group.name)
            self._set_one_of("group_state", GroupState, group.record.state, group.name)
        # Without a synced cluster state the other nodes are unknown, and have no series.
        if snapshot.cluster_synced:
            self._set_peers(snapshot)

    def _set_npu(self, npu: Npu) -> None:
        number = str(npu.number)
        for health in dict.fromkeys((*HEALTH_LEVELS, npu.health)):
            self.set("npu_health", health == npu.health, number, health)
        self.set("npu_memory_used_bytes", npu.used_bytes, number)
        self.set("npu_memory_total_bytes", npu.total_bytes, number)

    def _set_gaps(self, snapshot: Snapshot) -> None:
        gaps = snapshot.relay_losses.list_recent_gaps(snapshot.pending_gaps, snapshot.now + snapshot.wall_offset_s)
        for cause in GAP_CAUSES if gaps or snapshot.relay_counts else ():
            requests = [gap.requests for gap in gaps if gap.cause == cause]
            self.set("relay_gaps", len(requests), cause)
            self.set("relay_gap_requests", sum(requests), cause)

    def _set_overview(self, snapshot: Snapshot) -> None:
        overview = build_overview(snapshot)
        self._set_one_of("service_state", ServingState, overview.headline.state)
        for node, router in overview.routers.items():
            self.set("router_ready", router.condition is Condition.READY, node)
        if snapshot.relay_counts is not None:
            counts = asdict(snapshot.relay_counts)
            self.set("relay_waiting_requests", counts.pop("waiting"))
            self.set("relay_queued_requests", counts.pop("queued"))
            for outcome, count in counts.items():
                self.set("relay_requests", count, outcome)
        refusals: Counter[str] = Counter()
        for number, usage in enumerate(snapshot.relay_usage):
            self.set("relay_buffered_bytes", usage.buffered_bytes, str(number))
            self.set("relay_cpu_seconds", usage.cpu_s, str(number))
            refusals.update(usage.refusals)
        for reason, count in refusals.items():
            self.set("relay_refusals", count, reason)
        for reason, count in snapshot.dropped_access_lines.items():
            self.set("relay_dropped_log_lines", count, reason)
        self._set_gaps(snapshot)
        if KEEPALIVED in snapshot.components:
            self.set("router_address_held", snapshot.holds_router_address)
        for summary in overview.incidents:
            name = summary.incident.name
            culprits = summary.incident.culprits
            labels = name, culprits[0].reason.value, ", ".join(cause.culprit for cause in culprits)
            self.set("incident_duration_seconds", summary.duration_s, *labels)
            advice = outlook.build_outlook(summary, overview.problems, snapshot).advice
            self.set("incident_action_needed", advice.action_needed, name)
        for action in list_needed_actions(overview, snapshot):
            self.set("action_needed", 1, *action)
        for kind, count in Counter(problem.cause.reason for problem in overview.problems).items():
            self.set("problems", count, kind.value)

    def _set_revisions(self, snapshot: Snapshot) -> None:
        revisions = snapshot.revisions
        current = choose_current(snapshot)
        router = snapshot.router_layout
        check = revisions.check
        is_rejected = bool(check.problem) or any(f.result is FlagResult.REJECTED for f in check.flags.values())
        self.set("config_revision", 0 if revisions.is_provisional else get_number(current))
        self.set("config_rejected", is_rejected and check.revision == current)
        for spare in revisions.spares.machines if snapshot.cluster_synced else ():
            self.set("spare_available", not find_unavailability(spare, snapshot), spare)
        if revisions.spares.machines or revisions.replacements.count:
            self.set("node_replacements", revisions.replacements.count)
        self.set("config_file_unapplied", revisions.has_unapplied_file)
        # With all groups on all nodes, the number of series would grow with the square of the cluster's size.
        shown = {ROUTER, *snapshot.groups, *(router.groups if snapshot.node_name in router.nodes else ())}
        for target in list_target_statuses(snapshot):
            if target.name in shown or target.node == snapshot.node_name:
                self.set("running_revision", get_number(target.rollout.revision), target.name)
                self.set("rollout_returned", target.has_returned, target.name)
                keys = {c.key if at < MAX_PENDING_KEYS else "other" for at, c in enumerate(target.changes)}
                for key in sorted(keys or {"other"}) if target.is_pending else ():
                    self.set("rollout_pending", 1, target.name, key)

    def _set_component(self, view: ComponentView, snapshot: Snapshot) -> None:
        labels = (view.name, view.tier.value)
        self.set("component_ready", view.state is ComponentState.READY and view.exit_cause is None, *labels)
        self.set("component_should_run", component.should_run(view, snapshot), *labels)
        self._set_one_of("component_state", ComponentState, view.state, *labels)
        if (cause := readiness.get_current_cause(view, snapshot)) is not None:
            reason = cause.reason if cause.component in ("", view.name) else Reason.GROUP
            self.set("component_cause", 1, *labels, reason.value)
        for start in snapshot.start_times.ranks.get(view.name, ())[-1:]:
            for phase, seconds in start.phases.items():
                self.set("start_phase_seconds", seconds, *labels, phase.value)
            if start.outcome is StartOutcome.STARTING and start.position.percent is not None:
                self.set("start_weights_ratio", start.position.percent / 100, *labels)
        for check in view.spec.checks:
            result = view.checks.get(check.name, CheckHistory()).last_result
            self.set("check_status", STATUS_VALUES[result.shown_status], *labels, check.name)
            self.set("check_duration_seconds", result.duration_s, *labels, check.name)

    def _set_peers(self, snapshot: Snapshot) -> None:
        nodes = snapshot.cluster.nodes
        own = nodes.get(snapshot.node_name)
        for name in snapshot.other_nodes:
            peer = nodes.get(name)
            self.set("peer_up", peer is not None, name)
            if own is not None and peer is not None:
                self.set("peer_differences", len(compare_nodes(own, peer)), name)
        for group in snapshot.groups.values():
            for name, is_awaited in find_awaited_nodes(group, snapshot).items():
                self.set("group_waiting_for_peer", is_awaited, group.name, name)

    def set_cache(self, cache_history: CacheHistory, snapshot: Snapshot) -> None:
        """Set the gauges of the ranks' caches. A rank whose counters have not been read has no series."""
        for stats in list_cache_stats(cache_history, snapshot, DEFAULT_WINDOW_S):
            rank = (stats.rank, Tier.ENGINE.value)
            self._set_one_of("cache_use", CacheUse, stats.use, *rank)
            for window, counts in ((f"{DEFAULT_WINDOW_S:.0f}s", stats.window), ("total", stats.total)):
                for cache in ("local", "external", "effective") if counts is not None else ():
                    if (ratio := getattr(counts, f"{cache}_hit_rate")) is not None:
                        self.set("cache_hit_ratio", ratio, *rank, cache, window)
            for cache in ("local", "external"):
                for result in ("queries", "hits"):
                    self.set("cache_tokens", getattr(stats.total, f"{cache}_{result}"), *rank, cache, result)
            if stats.breaker is not None:
                self._set_breaker(stats.rank, stats.breaker)

    def _set_breaker(self, rank: str, report: BreakerReport) -> None:
        self._set_one_of("cache_breaker_state", BreakerState, classify_breaker(report), rank)
        self.set("cache_breaker_openings", report.openings, rank)
        for operation, counts in report.calls.items():
            for result, count in asdict(counts).items():
                self.set("cache_calls", count, rank, operation, result)

    def set_latencies(self, histograms: Iterable[LatencyHistogram]) -> None:
        """Add up the histograms of the relay's processes."""
        series = group_pairs(((each["latency"], each["api"], each["model"]), each) for each in histograms)
        for (latency, *labels), parts in series.items():
            bounds = parts[0]["buckets"]
            counts = accumulate(sum(part["buckets"][bound] for part in parts) for bound in bounds)
            # A relay of a later release may have further histograms.
            if family := self._histograms.get(f"relay_{latency}_seconds"):
                sum_s = sum(part["sum_s"] for part in parts)
                family.add_metric([self._node, *labels], list(zip(bounds, counts, strict=True)), sum_s)

    def set_usage(self, rows: Iterable[UsageRow]) -> None:
        for row in rows:
            self.set("key_requests", row.requests, row.key, row.model)
            for kind, tokens, uncounted in row.list_kinds():
                # A sum of unknown counts must not look like 0.
                if uncounted < row.requests:
                    self.set("key_tokens", tokens, row.key, row.model, kind)
                if uncounted:
                    self.set("key_uncounted_requests", uncounted, row.key, row.model, kind)

    def set_daemon(self, certificate_expiries: Mapping[Path, float]) -> None:
        daemon = psutil.Process()
        self.set("daemon_resident_bytes", daemon.memory_info().rss)
        self.set("daemon_open_files", daemon.num_fds())
        with contextlib.suppress(RuntimeError):
            # Outside of an event loop there is no number of tasks.
            self.set("daemon_tasks", len(asyncio.all_tasks()))
        for file, expiry in certificate_expiries.items():
            self.set("certificate_expiry_timestamp_seconds", expiry, str(file))


def find_awaited_nodes(group: GroupView, snapshot: Snapshot) -> Mapping[str, bool]:
    """Return for each node of the group whether the group's start waits for it.

    Components that an operator keeps stopped are not awaited.
    """
    awaited = dict.fromkeys((*group.nodes, *group.record.nodes), False)
    if group.record.state is GroupState.STOPPING and group.should_run:
        reports = snapshot.cluster.phase_reports(group.name)
        for name, _ in prerequisites.find_awaited_nodes(group, snapshot):
            awaited[name] = name not in reports or reports[name].phase is not Phase.STOPPED
    return awaited
