"""Simulated clusters of any size, and the decisions of one node in them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from tests.support.node_state import create_node_state
from yrnode.api.status import build_status
from yrnode.explain.incidents.fault_reports import MAX_REPORTS
from yrnode.explain.incidents.node_health import build_health
from yrnode.explain.incidents.open_incidents import list_open_incidents
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, ok
from yrnode.model.cluster import ClusterState, NodeRegistration, StoredRecord
from yrnode.model.facts import Connection, NodeAbsence
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.incident import FaultReport, Incident, NodeHealth, NodeTime, Problem
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.routing import Backend, Role
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.node.decisions import decide_actions
from yrnode.node.state import NodeState
from yrnode.policy.cluster.published_cause import MAX_TEXT_LENGTH
from yrnode.policy.components import phase
from yrnode.policy.plan import get_next_deadline
from yrnode.policy.published_health import MAX_PUBLISHED_PROBLEMS
from yrnode.policy.routing import backends
from yrnode.store import cluster, codec
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, KeyValue

GROUP, ME, NOW = "serve", "n0", 1000.0
CHECKS = tuple(
    CheckSpec(name, period_s=1.0, timeout_s=1.0, gate=name == "gate") for name in ("gate", "canary", "health")
)
PASSED = {c.name: CheckHistory(ok("fine"), consecutive_successes=1, passed=True, last_run_at=NOW) for c in CHECKS}
KEYS = ClusterKeys("growth")
STAGES = ("quiet", "stopping", "gathering", "clean", "starting", "incident", "absent")
"""Nothing to do; all ranks must stop; all nodes but one are clean; all nodes are clean; all ranks are starting; all
nodes report faults and problems; half of those nodes are absent."""
STATUS_STAGES = ("quiet", "incident", "absent")


def make(stage: str, ranks: int = 1, nodes: int = 1, name: Callable[[str], str] = str) -> NodeState:
    """The state of one node with etcd, a worker and the ranks of a group that runs on all nodes. `name` converts the
    names n0, n1, …"""
    if stage in ("incident", "absent"):
        return _add_incident(make("gathering", ranks, nodes, name), nodes // 2 if stage == "absent" else 0)
    names = tuple(name(f"n{i}") for i in range(nodes))
    specs = [create_spec("etcd", Tier.ETCD), create_spec("worker", Tier.CACHE)]
    specs += [create_spec(f"rank/{GROUP}/{i}", Tier.ENGINE, GROUP) for i in range(ranks)]
    w = create_node_state(specs, NOW, ME, {GROUP: GroupLayout(names, rank_count=ranks * nodes)})
    restarting = stage in ("stopping", "gathering", "clean")
    record = GroupRecord(
        8 if restarting else 7,
        GroupState.STOPPING if restarting else GroupState.RUNNING,
        Cause(Reason.START, "x"),
        nodes=names,
    )
    started = 6 if stage in ("gathering", "clean") else 7
    w.restore_group(
        replace(
            w.groups[GROUP],
            record=record,
            started_generation=started,
            clean_generation=record.generation,
            record_read_at=NOW - 50,
        )
    )
    of_rank = {
        "gathering": ComponentState.CLEANING,
        "clean": ComponentState.CLEANING,
        "starting": ComponentState.STARTING,
    }
    for c in list(w.components.values()):
        state = of_rank.get(stage, ComponentState.READY) if c.spec.group else ComponentState.READY
        values: dict[str, object] = {"state": state, "instance": "i", "pid": 1, "generation": 7, "checks": PASSED}
        if state is ComponentState.CLEANING:
            values |= {"instance": "", "pid": None, "cleanup_done": True}
        if state is ComponentState.STARTING:
            values |= {"checks": {name: CheckHistory() for name in PASSED}, "deadline": NOW + 60}
        w.adopt_component(
            replace(w.components[c.name], ready_at=NOW - 20 if state is ComponentState.READY else None, **values)
        )
    w.etcd_available = w.cluster_synced = True
    phase_of_others = Phase.CLEAN if restarting else Phase.READY
    members = {n: PhaseReport(record.generation, phase_of_others) for n in names}
    # The last node is late, so all others must be checked, too.
    if stage in ("stopping", "gathering"):
        members[names[-1]] = PhaseReport(record.generation, Phase.STOPPING)
    peers = {n: NodeRegistration("i") for n in names}
    w.cluster = ClusterState(9, "uuid", {GROUP: StoredRecord(record, 5)}, {GROUP: members}, nodes=peers)
    own = phase.build_report(w.groups[GROUP], w.create_snapshot(NOW))
    w.cluster = w.cluster.with_phase_report(GROUP, ME, own)
    return w


def _add_incident(w: NodeState, absent_count: int) -> NodeState:
    """Every node that is present publishes as many reports and problems as it can."""
    group, reports, peers = w.groups[GROUP], {}, {}
    for node in group.nodes[: len(group.nodes) - absent_count]:
        at = NodeTime(node, NOW - 50)
        cause = Cause(Reason.EXITED, "exited with code 1", "x" * MAX_TEXT_LENGTH, node=node)
        causes = [replace(cause, component=f"rank/{GROUP}/{i}") for i in range(MAX_PUBLISHED_PROBLEMS)]
        ended = tuple(FaultReport(cause, at) for cause in causes[:MAX_REPORTS])
        problems = tuple(Problem(replace(cause, reason=Reason.DEVICE_BUSY), at, (GROUP,)) for cause in causes)
        reports[node] = PhaseReport(group.record.generation, Phase.STOPPING, ended=ended)
        peers[node] = replace(w.cluster.nodes[node], health=NodeHealth(problems=problems))
    first = reports[ME].ended[0]
    incident = Incident(f"{GROUP}/{group.record.generation}", first.at, (first.cause,), is_final=False)
    record = replace(group.record, cause=first.cause, incident=incident)
    w.restore_group(replace(group, record=record, ended=reports[ME].ended))
    w.cluster = replace(w.cluster.with_record(GROUP, record, 5), reports_by_group={GROUP: reports}, nodes=peers)
    w.clock_offsets = dict.fromkeys(peers, 0.0)
    absence = NodeAbsence(NOW - 45, frozenset({GROUP}), Connection.NO_ANSWER)
    w.absent_nodes = {node: absence for node in group.nodes if node not in peers}
    return w


def create_spec(name: str, tier: Tier, group: str | None = None) -> ComponentSpec:
    here = Path("/growth")
    return ComponentSpec(name, name.partition("/")[0], tier, (), {}, here, here, group=group, checks=CHECKS)


def create_reconcile(w: NodeState) -> Callable[[], object]:
    """The decisions of one reconcile, without their effects."""

    def one() -> object:
        s = w.create_snapshot(NOW, 0.5)
        return decide_actions(s), get_next_deadline(s), list_open_incidents(s), build_health(s)

    return one


def create_status(w: NodeState) -> Callable[[], object]:
    return lambda: build_status(w.create_snapshot(NOW), DaemonIdentity(ME, "growth", "1.0", 0.0), NOW, NOW)


def create_update(w: NodeState) -> Callable[[], object]:
    """Process a phase report of another node: decode it and update the cluster state."""
    node = f"n{len(w.groups[GROUP].nodes) - 1}"
    member = replace(w.cluster.reports_by_group[GROUP][node], detail="x")
    value = codec.encode(member)
    event = KeyEvent(KEYS.phase_report(GROUP, node), 10, KeyValue(KEYS.phase_report(GROUP, node), value, 9, 10, 2))
    w.restore_group(replace(w.groups[GROUP], ready_since=None))
    before = w.cluster

    def one() -> object:
        w.update_cluster(cluster.apply_events(before, [event], KEYS, w.names), NOW)
        return w.update_absent_nodes(NOW, 0.0)

    return one


def create_routing(w: NodeState) -> Callable[[], object]:
    """The decision about all backends of the router."""
    names, s = w.groups[GROUP].nodes, w.create_snapshot(NOW)
    ranks = {n: f"rank/{GROUP}/{i}" for i, n in enumerate(names)}
    routes = [Backend(ranks[n], GROUP, n, Role.REGULAR, f"http://{n}", names) for n in names]
    return lambda: backends.evaluate_backends(routes, s)
