"""Builders for small snapshots: one node with etcd, a worker, two ranks and a router, all ready unless given."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail, ok
from yrnode.model.cluster import ClusterState, NodeRegistration, StoredRecord
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupRecord, GroupState, PhaseReport
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState, Tier
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.policy.components import phase

GATE = CheckSpec("gate", period_s=1.0, timeout_s=1.0, gate=True)
ACTS = CheckSpec("acts", period_s=1.0, timeout_s=1.0)
OBSERVES = CheckSpec("observes", period_s=1.0, timeout_s=1.0, triggers_restart=False)
START_TIMEOUT_S = 60.0
ME = "n0"
PASSED = CheckHistory(ok("fine"), consecutive_successes=1, passed=True)
FAILING = CheckHistory(fail("HTTP 503"), consecutive_failures=3, failing=True, passed=True)
TIERS = {
    "etcd": Tier.ETCD,
    "worker": Tier.CACHE,
    "rank/serve/0": Tier.ENGINE,
    "rank/serve/1": Tier.ENGINE,
    "router": Tier.ROUTER,
}
RANKS = ("rank/serve/0", "rank/serve/1")
DEATH = Cause(Reason.EXITED, "was killed by SIGKILL")


def spec(name: str) -> ComponentSpec:
    kind = name.split("/", maxsplit=1)[0]
    group = "serve" if kind == "rank" else None
    dirs = Path("/state") / name, Path("/log") / name
    checks = (GATE, ACTS, OBSERVES)
    fields = {"start_timeout_s": START_TIMEOUT_S, "checks": checks, "keeps_state_in_etcd": kind == "worker"}
    return ComponentSpec(name, kind, TIERS[name], ("true",), {}, *dirs, group=group, **fields)


def view(name: str, state: ComponentState = ComponentState.READY, **fields: Any) -> ComponentView:
    """A component without problems in this state, changed by `fields`."""
    history = CheckHistory() if state is ComponentState.STARTING else PASSED
    checks = {"gate": history, "acts": history, "observes": history, **fields.pop("checks", {})}
    ready_at = 0.0 if state in PAST_STARTUP else None
    component = ComponentView(spec(name), state, 0.0, instance="i1", generation=1, pid=10, ready_at=ready_at)
    return replace(component, checks=checks, **fields)


def record(state: GroupState = GroupState.RUNNING, n: int = 1, **fields: Any) -> GroupRecord:
    return replace(GroupRecord(n, state, Cause(Reason.START, "first start")), **fields)


def snapshot(*views: ComponentView, group: GroupView | None = None, **fields: Any) -> Snapshot:
    """The given components among the others, at 100 s. etcd has this node's group record and phase report."""
    components = {name: view(name) for name in TIERS} | {v.name: v for v in views}
    group = group or serve(record())
    s = Snapshot(100.0, 0.0, components, {"serve": group}, True, 0.0, node_name=ME, cluster_synced=True)
    s = replace(s, **fields)
    return s if "cluster" in fields else replace(s, cluster=cluster_state(group, {ME: phase.build_report(group, s)}))


def cluster_state(group: GroupView, reports: Mapping[str, PhaseReport], **fields: Any) -> ClusterState:
    """etcd with this node's record of one group."""
    records = {group.name: StoredRecord(group.record, 7)}
    state = ClusterState(9, "uuid", records, {group.name: dict(reports)}, nodes={ME: NodeRegistration("i")})
    return replace(state, **fields)


def serve(record: GroupRecord, **fields: Any) -> GroupView:
    """The group of the two ranks, on this node only, started if the record says so."""
    started = record.generation if record.state is GroupState.RUNNING else record.generation - 1
    group = GroupView("serve", record, RANKS, nodes=(ME,), record_read_at=100.0, started_generation=started)
    return replace(group, **{"clean_generation": record.generation, **fields})
