"""The state of node a without any I/O: everything runs revision 1 and is ready, and revision 2 is the current one."""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from yrnode.model.action import SaveRollout, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import (
    RELAY_READING,
    CurrentRevision,
    Revision,
    RevisionCheck,
    RevisionReport,
    RolloutState,
    get_number,
)
from yrnode.model.snapshot import Snapshot
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.state import NodeState
from yrnode.policy.plan import decide_actions

BASE: dict[str, Any] = {
    "cluster": "c",
    "network": {"trusted": True},
    "nodes": {name: {"address": f"10.0.0.{at}", "nic": "eth0"} for at, name in enumerate("abc", 1)},
    "groups": {
        "blue": {
            "ranks": {"a": 1, "b": 1},
            "model": "m",
            "args": {"served-model-name": "m"},
            "kv_connector": {"ascend_store": {}},
        },
        "green": {
            "ranks": {"c": 1},
            "model": "m",
            "args": {"served-model-name": "m"},
            "kv_connector": {"ascend_store": {}},
        },
    },
    "router": {"node": "a", "kind": "vllm-router", "groups": ["blue", "green"]},
}
RENDERER = Renderer("/etc/yrnode/cluster.yaml", "a", Path("/var/lib/yrnode"), {})
Edits = dict[str, Any]
"""By dotted key. None removes it."""


def load(number: int, *all_edits: Edits, guards_entry: bool = True) -> LoadedRevision:
    data = copy.deepcopy(BASE)
    for key, value in (item for edits in all_edits for item in copy.deepcopy(edits).items()):
        *parents, last = key.split(".")
        table = data
        for parent in parents:
            table = table.setdefault(parent, {})
        table[last] = value
        if value is None:
            del table[last]
    revision = Revision(number, json.dumps(data), reading=RELAY_READING, guards_entry=guards_entry)
    return LoadedRevision(revision, RENDERER.parse_text(revision, "file"))


class TwoRevisions:
    """`both`: edits of both revisions."""

    def __init__(self, edits: Edits, both: Edits | None = None, *, guards_entry: bool = True) -> None:
        old = load(1, both or {}, guards_entry=guards_entry)
        new = load(2, both or {}, edits, guards_entry=guards_entry)
        self.loaded = old, new
        self.old, self.new = old.revision.id, new.revision.id
        rendered = {loaded.revision.id: RENDERER.render_revision(loaded, new) for loaded in (old, new)}
        self.state = state = NodeState({}, node_name="a", etcd_available=True, cluster_synced=True)
        running, check = RolloutState(self.old, good=self.old), RevisionCheck(self.new)
        state.revisions = RevisionView(
            self.new, False, rendered, rollouts={"etcd": running, "router": running}, check=check
        )
        health = NodeHealth(routed_groups=("blue", "green"), revisions=RevisionReport(self.new, check))
        nodes = {name: NodeRegistration(name, health=health) for name in old.cluster.nodes | new.cluster.nodes}
        state.cluster = ClusterState(1, "data", nodes=nodes, current_revision=CurrentRevision(self.new))
        self.run({name: running for name in rendered[self.old].layouts})

    def run(self, rollouts: Mapping[str, RolloutState], failures: int = 0, reason: Reason = Reason.START) -> None:
        """Let these groups be ready in generation 1."""
        state = self.state
        for name, rollout in rollouts.items():
            nodes = state.revisions.rendered[rollout.revision].layouts[name].nodes
            record = GroupRecord(1, GroupState.RUNNING, Cause(reason, ""), failures, nodes=nodes, rollout=rollout)
            state.cluster = state.cluster.with_record(name, record, 1)
            for node in nodes:
                state.cluster = state.cluster.with_phase_report(
                    name, node, PhaseReport(1, Phase.READY, rollout.revision)
                )
        state.components, state.groups, state.revisions = {}, {}, replace(state.revisions, installed={})
        follow_revisions(state, 0.0)
        for name, view in state.components.items():
            if view.spec.group in (None, *state.cluster.records):
                self.change(name, state=ComponentState.READY, generation=1, group_generation=1, ready_at=0.0, pid=1)
        state.update_cluster(state.cluster, 0.0)

    def change(self, component: str, **fields: Any) -> None:
        self.state.adopt_component(replace(self.state.components[component], **fields))

    def remove_node(self, node: str) -> None:
        cluster = self.state.cluster
        reports = {g: {n: r for n, r in found.items() if n != node} for g, found in cluster.reports_by_group.items()}
        self.state.cluster = replace(
            cluster, nodes={n: r for n, r in cluster.nodes.items() if n != node}, reports_by_group=reports
        )

    def create_snapshot(self, now: float = 1.0) -> Snapshot:
        """With all requests in etcd."""
        self.state.cluster = replace(self.state.cluster, operator_requests=self.state.operator_requests)
        return self.state.create_snapshot(now)

    def decide_revisions(self, now: float = 1.0) -> dict[str, int]:
        """By target whose record or rollout state is written next: the number of its revision."""
        states = {}
        for action in decide_actions(self.create_snapshot(now)):
            if isinstance(action, WriteRecords):
                states |= {name: record.rollout for name, record in action.records.items()}
            elif isinstance(action, SaveRollout):
                states[action.name] = action.rollout
        return {name: get_number(state.revision) for name, state in states.items()}
