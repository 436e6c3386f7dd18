"""Snapshots and events of a cluster in which a rank on another node was killed."""

from __future__ import annotations

import time
from dataclasses import replace

from tests.api.fake_node_handle import R0, FakeNodeHandle, snapshot, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.event import EventType
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.incident import Affected, Incident, IncidentSummary, NodeHealth, NodeTime, Problem
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.snapshot import Snapshot

KILLED = Cause(Reason.KILLED, "was killed by SIGKILL", "", "rank/serve/1", "n1", signal=9)
PORT_IN_USE = Cause(Reason.PORT_IN_USE, "port 8000 is in use", "pid 7", "rank/serve/1", "n1")


def create_restart(cause: Cause = KILLED, obstacle: Cause | None = None, node_count: int = 2) -> Snapshot:
    """Incident serve/2 began 12 s ago. The group has been starting for 10 s, and typically needs 100 s."""
    now, names = time.monotonic(), tuple(f"n{i}" for i in range(node_count))
    began_at = NodeTime("n1", now - 12)
    incident = Incident("serve/2", began_at, (cause,), typical_start_s=100.0)
    nodes = {name: NodeRegistration(name) for name in names}
    if obstacle:
        nodes["n1"] = NodeRegistration("n1", health=NodeHealth(problems=(Problem(obstacle, began_at, ("serve",)),)))
    reports = dict.fromkeys(names, PhaseReport(2, Phase.STARTING))
    restart = Cause(Reason.GROUP, "group restart (serve/2)")
    state = snapshot(
        view(R0, Tier.ENGINE, ComponentState.STARTING, generation=2, cause=restart, since=now - 10),
        record=GroupRecord(2, GroupState.RUNNING, cause, incident=incident),
        cluster=ClusterState(9, "uuid", reports_by_group={"serve": reports}, nodes=nodes),
    )
    return replace(state, now=now, groups={"serve": replace(state.groups["serve"], nodes=names, record_read_at=now)})


def emit_incident(node: FakeNodeHandle, name: str, event: EventType, cause: Cause = KILLED) -> None:
    summary = IncidentSummary(Incident(name, NodeTime(), (cause,)), (Affected("serve"),))
    if event is EventType.INCIDENT_CLOSED:
        summary = replace(summary, duration_s=75.0, phases={"stopped": 1.5, "ready": 75.0})
    node.events.emit(name, event, cause, incident=summary)
