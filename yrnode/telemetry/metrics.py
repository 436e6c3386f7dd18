"""The metrics of `GET /metrics`: counters of what has happened on this node, and gauges of its present state."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry, Counter, Histogram, disable_created_metrics, generate_latest
from prometheus_client.core import Metric, Sample
from prometheus_client.registry import Collector

from yrnode.config.certificates import read_expiry
from yrnode.explain.status import restart_timing
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.explain.status.traffic_history import TrafficHistory
from yrnode.model.cause import Reason
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import Tier
from yrnode.model.snapshot import Snapshot
from yrnode.policy.routing.recent_requests import RecentRequests
from yrnode.relay.protocol.messages import RelayReport
from yrnode.relay.protocol.token_usage import join_rows
from yrnode.telemetry.gauges import Gauges
from yrnode.util.threads import Lane

FAILURES = (Reason.EXITED, Reason.KILLED, Reason.CHECK_FAILED, Reason.HUNG, Reason.START_TIMEOUT, Reason.START_FAILED)
RESTART_REASONS = (*FAILURES, Reason.GROUP, Reason.OPERATOR)
RESTART_BUCKETS = (0.01, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1200, 1800)
RECONCILE_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1, 5)


@dataclass
class _OneFamily(Collector):
    """Presents one metric to `generate_latest`, which takes only collectors."""

    family: Metric

    def collect(self) -> Iterable[Metric]:
        return [self.family]


class Metrics:
    """The node reports restarts, their phases, leftovers and reconciles. The checks fill the histories."""

    def __init__(
        self,
        node: str,
        version: str,
        create_snapshot: Callable[[], Snapshot],
        certificates: Sequence[Path] = (),
        collect_others: Callable[[str, Snapshot], Iterable[Metric]] = lambda *_: (),
    ) -> None:
        """`collect_others` gets the node's name and the snapshot of each scrape, and returns further metrics."""
        # The `_created` series would double the number of series.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self._node = node
        self._version = version
        self._certificates = certificates
        self._certificate_lane = Lane()
        self._read_certificates()
        self._create_snapshot = create_snapshot
        self._collect_others = collect_others
        self.cache_history = CacheHistory()
        self.traffic = TrafficHistory()
        self._relay_reports: Sequence[RelayReport] = ()
        self.requests = RecentRequests()
        self._formatted: dict[str, tuple[list[Sample], bytes]] = {}
        self._registry = registry = CollectorRegistry()
        component = ("node", "component", "tier")
        text = "Number of restarts of the component while it was running, by reason."
        self._restarts = Counter("yrnode_component_restarts", text, (*component, "reason"), registry=registry)
        text = "Number of removed leftovers of exited instances: processes, files and shared memory."
        self._leftovers = Counter("yrnode_leftovers_removed", text, (*component, "kind"), registry=registry)
        text = "Time from the detection of a failure to each phase of the recovery of a group or a single component."
        labels = ("node", "group", "component", "tier", "phase")
        histogram = partial(Histogram, registry=registry)
        self._restart_phases = histogram("yrnode_recovery_seconds", text, labels, buckets=RESTART_BUCKETS)
        text = "Duration of one pass of the reconcile loop."
        reconciles = histogram("yrnode_reconcile_duration_seconds", text, ("node",), buckets=RECONCILE_BUCKETS)
        self._reconciles = reconciles.labels(node)

    def count_restart(self, component: str, tier: str, reason: Reason) -> None:
        self._restarts.labels(self._node, component, tier, reason.value).inc()

    def count_leftovers(self, component: str, tier: str, kind: str, count: int) -> None:
        """Count removed leftovers. Any thread may call this."""
        self._leftovers.labels(self._node, component, tier, kind).inc(count)

    def observe_restarts(self, steps: Sequence[restart_timing.RestartStep], snapshot: Snapshot) -> None:
        for step in steps:
            group_tier = Tier.CACHE if step.group == CACHE_GROUP else Tier.ENGINE
            tier = snapshot.components[step.component].tier if step.component else group_tier
            labels = (self._node, step.group, step.component, tier.value, step.phase)
            self._restart_phases.labels(*labels).observe(step.seconds)

    def observe_reconcile(self, seconds: float) -> None:
        self._reconciles.observe(seconds)

    def observe_relay(self, reports: Sequence[RelayReport]) -> None:
        """Keep the totals of the relay's processes, which count from its start and so outlast the daemon."""
        self._relay_reports = reports

    def render(self) -> bytes:
        """Return all metrics in the text format."""
        return b"".join(map(self._format_family, self.collect()))

    def _format_family(self, family: Metric) -> bytes:
        """Return the text of a metric, from the cache if its samples are unchanged.

        Formatting is most of a scrape's work, and few metrics change between two scrapes.
        """
        samples, text = self._formatted.get(family.name, (None, b""))
        if samples != family.samples:
            text = generate_latest(_OneFamily(family))
            self._formatted[family.name] = family.samples, text
        return text

    def collect(self) -> Iterable[Metric]:
        snapshot = self._create_snapshot()
        gauges = Gauges(self._node)
        self._forget_removed_targets(snapshot)
        for view in snapshot.components.values():
            for reason in RESTART_REASONS:
                # Creates the series with 0, so that `rate` includes the first restart.
                self._restarts.labels(self._node, view.name, view.tier.value, reason.value)
        gauges.set("build_info", 1, self._version)
        gauges.set_node(snapshot)
        gauges.set_daemon(self._certificate_expiries)
        if self._certificates:
            # For the next page: this one must not wait for a file.
            self._certificate_lane.submit(self._read_certificates)
        gauges.set_cache(self.cache_history, snapshot)
        latencies = (report["latencies"] for report in self._relay_reports)
        gauges.set_latencies([histogram for each in latencies for histogram in each["histograms"]])
        gauges.set_usage(join_rows([report["usage"] for report in self._relay_reports]))
        return [*self._registry.collect(), *gauges.list_families(), *self._collect_others(self._node, snapshot)]

    def _forget_removed_targets(self, snapshot: Snapshot) -> None:
        """Remove the series of the components and groups that a revision has removed."""
        components = {"", *snapshot.components}
        groups = {"", *snapshot.group_layouts, *snapshot.groups}
        for metric in (self._restarts, self._leftovers, self._restart_phases):
            samples = (sample for family in metric.collect() for sample in family.samples)
            for labels in [sample.labels for sample in samples if sample.name.endswith(("_total", "_count"))]:
                if labels["component"] not in components or labels.get("group", "") not in groups:
                    metric.remove(*labels.values())

    def _read_certificates(self) -> None:
        expiries = {}
        for file in self._certificates:
            # `yrnode check` reports unreadable files.
            with contextlib.suppress(OSError, ValueError):
                expiries[file] = read_expiry(file)
        self._certificate_expiries = expiries
