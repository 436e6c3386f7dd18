"""The metrics of `GET /metrics`: counters of what has happened on this node, and gauges of its present state."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from yrnode.config.certificates import read_expiry
from yrnode.explain.status import restart_timing
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.model.cause import Reason
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import Tier
from yrnode.model.snapshot import Snapshot
from yrnode.telemetry.exposition import Histogram, Metric
from yrnode.telemetry.gauges import Gauges
from yrnode.threads import Lane

FAILURES = (Reason.EXITED, Reason.KILLED, Reason.CHECK_FAILED, Reason.HUNG, Reason.START_TIMEOUT, Reason.START_FAILED)
RESTART_REASONS = (*FAILURES, Reason.GROUP, Reason.OPERATOR)
RESTART_BUCKETS = (0.01, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1200, 1800, math.inf)
RECONCILE_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1, 5, math.inf)


class Metrics:
    """The node reports restarts, their phases, leftovers and reconciles. The checks fill `cache_history`."""

    def __init__(
        self, node: str, version: str, create_snapshot: Callable[[], Snapshot], certificates: Sequence[Path] = ()
    ) -> None:
        self._node = node
        self._version = version
        self._certificates = certificates
        self._certificate_lane = Lane()
        self._read_certificates()
        self._create_snapshot = create_snapshot
        self.cache_history = CacheHistory()
        component = ("component", "tier")
        text = "Number of restarts of the component while it was running, by reason."
        self._restarts = Metric("yrnode_component_restarts", "counter", (*component, "reason"), text)
        text = "Number of removed leftovers of ended instances: processes, files and shared memory."
        self._leftovers = Metric("yrnode_leftovers_removed", "counter", (*component, "kind"), text)
        self._leftovers_lock = threading.Lock()
        text = "Time from the detection of a failure to each phase of the recovery of a group or a single component."
        labels = ("group", *component, "phase")
        self._restart_phases = Histogram("yrnode_recovery_seconds", "histogram", labels, text, bounds=RESTART_BUCKETS)
        text = "Duration of one pass of the reconcile loop."
        name = "yrnode_reconcile_duration_seconds"
        self._reconciles = Histogram(name, "histogram", (), text, bounds=RECONCILE_BUCKETS)
        self._reconciles.create_series()

    def count_restart(self, component: str, tier: str, reason: Reason) -> None:
        self._restarts.add(1, component, tier, reason.value)

    def count_leftovers(self, component: str, tier: str, kind: str, count: int) -> None:
        """May be called from any thread."""
        with self._leftovers_lock:
            self._leftovers.add(count, component, tier, kind)

    def observe_restarts(self, steps: Sequence[restart_timing.RestartStep], snapshot: Snapshot) -> None:
        for step in steps:
            group_tier = Tier.CACHE if step.group == CACHE_GROUP else Tier.ENGINE
            tier = snapshot.components[step.component].tier if step.component else group_tier
            self._restart_phases.add(step.seconds, step.group, step.component, tier.value, step.phase)

    def observe_reconcile(self, seconds: float) -> None:
        self._reconciles.add(seconds)

    def render(self) -> bytes:
        """All metrics in the text format."""
        metrics = self.collect()
        with self._leftovers_lock:
            return "".join(metric.format_text(self._node) for metric in metrics).encode()

    def collect(self) -> list[Metric]:
        snapshot = self._create_snapshot()
        gauges = Gauges()
        for view in snapshot.components.values():
            for reason in RESTART_REASONS:
                # So that `rate` includes the first restart.
                self._restarts.create_series(view.name, view.tier.value, reason.value)
        gauges.set("build_info", 1, self._version)
        gauges.set_node(snapshot)
        gauges.set_daemon(self._certificate_expiries)
        if self._certificates:
            # For the next page: this one must not wait for a file.
            self._certificate_lane.submit(self._read_certificates)
        gauges.set_cache(self.cache_history, snapshot)
        return [self._restarts, self._leftovers, self._restart_phases, self._reconciles, *gauges.metrics.values()]

    def _read_certificates(self) -> None:
        expiries = {}
        for file in self._certificates:
            # `yrnode check` reports unreadable files.
            with contextlib.suppress(OSError, ValueError):
                expiries[file] = read_expiry(file)
        self._certificate_expiries = expiries
