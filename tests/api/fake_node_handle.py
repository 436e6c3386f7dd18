"""A node whose state is set by the test, for everything that reads the API."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.support.features import create_feature
from yrnode.api.server import ApiServer
from yrnode.config.load import parse_cluster_file
from yrnode.explain.status.cache_stats import COLD_S
from yrnode.features.availability.feature import AvailabilityFeature
from yrnode.features.drill.feature import DrillFeature
from yrnode.features.notifications.feature import NotificationsFeature
from yrnode.model.availability import Timeline
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail, ok
from yrnode.model.errors import UsageError
from yrnode.model.event import Event, EventType
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.identity import DaemonIdentity, Requester
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.npu import NodeNpus
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.daemon.daemon_feature import FeatureSet
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.metrics import Metrics

START = Cause(Reason.START, "first start")
PROVEN = Cause(Reason.READY, "passed health")
OK = CheckHistory(replace(ok("200"), duration_s=0.25), last_run_at=990.0, consecutive_successes=3, passed=True)
BAD = CheckHistory(fail("HTTP 503"), last_run_at=999.0, consecutive_failures=3, failing=True, passed=True)
R0 = "rank/serve/0"
NOT_DRAINED = {"check_notes": [], "successors": [], "drained_groups": [], "drain_s": 0.0, "unfinished_requests": None}
"""The keys that the answer to a verb adds to its impact."""
TEXT = b"{cluster: lab, nodes: {n0: {address: 127.0.0.1}}, groups: {serve: {ranks: {n0: 1}, model: demo}}}"
CLUSTER = parse_cluster_file(TEXT, "c.yaml", Path("/")).cluster
BEGAN = int(100 * (1000 - 2 * COLD_S))
"""Clock ticks at which a worker started whose cache is no longer cold at monotonic 1000."""


def spec(name: str, tier: Tier, group: str | None = None) -> ComponentSpec:
    checks = (CheckSpec("health", period_s=1.0, timeout_s=1.0, gate=True),)
    kind = name.split("/", maxsplit=1)[0]
    fields = {"group": group, "checks": checks, "keeps_state_in_etcd": tier is Tier.CACHE}
    return ComponentSpec(name, kind, tier, (), {}, Path("/"), Path("/"), **fields)


def view(name: str, tier: Tier, state: ComponentState = ComponentState.READY, **changes: Any) -> ComponentView:
    group = name.split("/")[1] if name.startswith("rank/") else None
    values: dict[str, Any] = {"cause": PROVEN, "checks": {"health": OK}, "since": 900.0, **changes}
    return ComponentView(spec(name, tier, group), state, **values)


def rank(name: str, external: bool = True) -> ComponentView:
    """A rank with hit rates, of the external cache too unless `external` is false."""
    component = view(name, Tier.ENGINE)
    checks = (*component.spec.checks, CheckSpec("progress", period_s=2.0, timeout_s=5.0))
    component = replace(component, checks={**component.checks, "progress": CheckHistory()})
    return replace(component, spec=replace(component.spec, checks=checks, uses_external_cache=external))


def snapshot(*changed: ComponentView, record: GroupRecord | None = None, **changes: Any) -> Snapshot:
    """A node at monotonic 1000 on which everything is ready, except for the changed components."""
    components = {
        c.name: c
        for c in (
            view("etcd", Tier.ETCD, pid=11, instance="e1"),
            view("worker", Tier.CACHE, pid=12, instance="w1"),
            view(R0, Tier.ENGINE, pid=13, instance="r1", generation=1),
            view("router", Tier.ROUTER, pid=14, instance="p1"),
            *changed,
        )
    }
    members = tuple(name for name in components if name.startswith("rank/serve/"))
    record = record or GroupRecord(1, GroupState.RUNNING, START)
    group = GroupView("serve", record, members, nodes=("n0",), record_read_at=1000.0)
    values = {"etcd_available": True, "etcd_status_since": 940.0, "node_name": "n0", "cluster_synced": True}
    return Snapshot(1000.0, 0.0, components, {"serve": group}, **{**values, **changes})


class CountingEventLog(EventLog):
    """`readers`: how many subscriptions are being read."""

    readers = 0

    async def subscribe(self, since: int | None = None) -> AsyncGenerator[Event | None, None]:
        self.readers += 1
        try:
            async with aclosing(super().subscribe(since)) as events:
                async for event in events:
                    yield event
        finally:
            self.readers -= 1


class FakeNodeHandle:
    """`state` is what `create_snapshot` returns. `asked` collects the accepted requests."""

    def __init__(self, where: Path) -> None:
        self.identity = DaemonIdentity("n0", "lab", "9.9.9", time.time() - 3700)
        self.state = snapshot()
        self.timeline: Timeline = ()
        self.npus: dict[str, NodeNpus | str] = {"n0": NodeNpus()}
        self.beating = True
        self.asked: list[tuple[str, str, str, str]] = []
        self.events = CountingEventLog(where / "events.jsonl")
        self.metrics = Metrics("n0", "9.9.9", self.create_snapshot)
        self.features = FeatureSet(nullcontext)
        self.features.add(create_feature(AvailabilityFeature, recorder=self))
        self.features.add(create_feature(DrillFeature, injector=self, events=self.events))
        self.features.add(create_feature(NotificationsFeature))
        self.logs = {"etcd": [where / "etcd.log.1", where / "etcd.log"]}

    def create_snapshot(self) -> Snapshot:
        return self.state

    def get_running_cluster(self):
        return CLUSTER

    async def collect_traffic(self):
        return {"n0": self.metrics.traffic.build_report(time.monotonic())}

    async def collect_npus(self):
        return self.npus

    def is_alive(self) -> bool:
        return self.beating

    async def refresh(self) -> None:
        await asyncio.sleep(0)

    def build_timeline(self) -> Timeline:
        return self.timeline

    def log_paths(self, name: str) -> list[Path]:
        if name not in self.logs:
            raise UsageError(f'there is no component "{name}"; there are {", ".join(self.state.components)}')
        return self.logs[name]

    async def request_drain(
        self, target: str, requester: Requester, reason: str, timeout_s: float, dry_run: bool
    ) -> dict[str, Any]:
        await asyncio.sleep(0)
        if target != "n0":
            raise UsageError(f"drain {target}: this is n0")
        if not dry_run:
            self.asked.append(("drain", target, f"{timeout_s:g}", reason))
        return {"request": "drain", "target": target, "components": [R0], "accepted": not dry_run}

    async def request_control(
        self, request: str, target: str, requester: Requester, reason: str, dry_run: bool, drain_s: float, force: bool
    ) -> dict[str, Any]:
        await asyncio.sleep(0)
        if target not in ("worker", "idle"):
            raise UsageError(f'there is no component or group "{target}"')
        if not dry_run:
            self.asked.append((request, target, requester.identity, reason))
        impact = self._describe_impact(request, target, ["worker", R0] if target == "worker" else [], dry_run)
        return impact | NOT_DRAINED

    async def inject_fault(
        self, drill: str, target: str, requester: Requester, reason: str, dry_run: bool
    ) -> dict[str, Any]:
        await asyncio.sleep(0)
        if target not in (*self.state.components, "yrnode"):
            raise UsageError(f'there is no component "{target}"')
        impact = self._describe_impact("drill", target, [] if target == "yrnode" else [target], dry_run)
        impact |= {"drill": drill, "detected_by": [target]}
        if dry_run:
            return impact
        self.asked.append((f"drill-{drill}", target, requester.identity, reason))
        return {**impact, "seq": self.events.emit(target, EventType.DRILL, Cause(Reason.OPERATOR, drill)).seq}

    def _describe_impact(self, request: str, target: str, names: list[str], dry_run: bool) -> dict[str, Any]:
        untouched = [name for name in self.state.components if name not in names]
        return create_impact(request, target, components=names, untouched=untouched, accepted=not dry_run)


def create_impact(request: str, target: str, **keys: Any) -> dict[str, Any]:
    """Return the answer to a request that affects only what `keys` name."""
    lists = (
        *("components", "untouched", "cache_users", "cache_notes", "coupled_groups", "groups", "nodes"),
        *("unhealthy_components", "paused", "revision_notes", "obstacles"),
    )
    flags = ("applies_without_components", "router_hands_over", "postponed", "accepted")
    impact = {"request": request, "target": target, "ranks": 0, "typical_s": None}
    return {**impact, **{key: [] for key in lists}, **dict.fromkeys(flags, False), **keys}


@asynccontextmanager
async def run_api(node: FakeNodeHandle, socket_path: Path, port: int = 0) -> AsyncIterator[ApiServer]:
    server = ApiServer(node, "127.0.0.1", port, socket_path)
    await server.start()
    try:
        yield server
    finally:
        await server.close()
