"""The group protocol without one of its rules. The simulation must detect every one of these mutants."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import pytest

from tests.simulation.faults import simulate
from tests.simulation.scenarios import miss_a_pause, start_second_ring, use_outdated_fence
from tests.simulation.simulated_cluster import SyncRules
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import AcceptRequest, Action, SaveRecord
from yrnode.model.cause import Cause, Reason
from yrnode.model.conditions import NoLaterRequest, SameData
from yrnode.model.facts import ComponentView, Connection, GroupView
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.limits import END
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import operator_requests, protocol, writes
from yrnode.policy.components import component
from yrnode.policy.group import coupling, decision, prerequisites, serving


@dataclass(frozen=True)
class Mutant:
    """`run(seed)` simulates faults that reveal the mutant. `violates`: the letter of the invariant, if known."""

    name: str
    violates: str
    run: Callable[[int], object]
    apply: Callable[[pytest.MonkeyPatch], None] = lambda patch: None


def inject(*kinds: str, coupled: bool = False) -> Callable[[int], object]:
    return lambda seed: simulate(seed, 4, kinds, 6, coupled=coupled)


def start_without_group_start(patch: pytest.MonkeyPatch) -> None:
    def may_start(rank: ComponentView, group: GroupView, snapshot: Snapshot) -> bool:
        is_clean = group.clean_generation == group.record.generation and rank.generation < group.record.generation
        return is_clean and not any(prerequisites.find_unmet(group, snapshot))

    patch.setattr(component, "may_start", may_start)


def treat_absence_as_failure(patch: pytest.MonkeyPatch) -> None:
    def find_lost_node(group: GroupView, snapshot: Snapshot) -> Cause | None:
        for node, absence in snapshot.absent_nodes.items():
            if node in group.nodes and snapshot.now - absence.since >= serving.NODE_LOST_AFTER_S:
                return Cause(Reason.EXITED, "is absent", node=node)
        return None

    patch.setattr(serving, "_find_lost_node", find_lost_node)


def treat_silence_as_refusal(patch: pytest.MonkeyPatch) -> None:
    original = serving._describe_loss
    patch.setattr(serving, "_describe_loss", lambda a, s: original(replace(a, connection=Connection.REFUSED), s))


def ignore_changed_fences(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writes, "require_used_fences", lambda group, cluster: [])


def ignore_changed_records(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writes, "require_record", lambda group, cluster: SameData(cluster.etcd_data_id))


def ignore_later_requests(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writes, "NoLaterRequest", lambda store_version: NoLaterRequest(END))


def forget_former_nodes(patch: pytest.MonkeyPatch) -> None:
    original = prerequisites.find_awaited_nodes

    def find_awaited_nodes(group: GroupView, snapshot: Snapshot) -> Iterator[tuple[str, str]]:
        return original(replace(group, record=replace(group.record, nodes=())), snapshot)

    patch.setattr(prerequisites, "find_awaited_nodes", find_awaited_nodes)


def restart_stopping_coupled_groups(patch: pytest.MonkeyPatch) -> None:
    def find_coupled_records(names: tuple[str, ...], snapshot: Snapshot) -> dict[str, GroupRecord]:
        records = snapshot.cluster.records
        return {name: records[name].record for name in names if name in records}

    patch.setattr(coupling, "find_coupled_records", find_coupled_records)


def treat_coupled_restart_as_failure(patch: pytest.MonkeyPatch) -> None:
    original = serving.find_failure

    def find_failure(group: GroupView, snapshot: Snapshot) -> Cause | None:
        records = {name: snapshot.cluster.records[name].record for name in group.coupled_groups}
        stopping = [name for name, record in records.items() if record.state is GroupState.STOPPING]
        coupled = Cause(Reason.EXITED, f"stops with {stopping[0]}", "", group.members[0]) if stopping else None
        return original(group, snapshot) or coupled

    patch.setattr(serving, "find_failure", find_failure)


def ignore_protocol_versions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(protocol, "find_incompatible_nodes", lambda snapshot: {})


def ignore_start_timeouts(patch: pytest.MonkeyPatch) -> None:
    original = component.find_failure

    def find_failure(rank: ComponentView, snapshot: Snapshot) -> Cause | None:
        cause = original(rank, snapshot)
        return None if cause is not None and cause.reason is Reason.START_TIMEOUT else cause

    patch.setattr(component, "find_failure", find_failure)
    patch.setattr(serving, "_find_late_node", lambda group, snapshot: None)


def accept_older_records(patch: pytest.MonkeyPatch) -> None:
    original = decision.decide_action

    def decide_action(group: GroupView, snapshot: Snapshot) -> Action | None:
        stored = snapshot.cluster.records.get(group.name)
        if stored is not None and stored.record != group.record:
            return SaveRecord(group.name, stored.record)
        return original(group, snapshot)

    patch.setattr(decision, "decide_action", decide_action)


def accept_older_requests(patch: pytest.MonkeyPatch) -> None:
    original = operator_requests.decide_request_actions

    def decide_request_actions(snapshot: Snapshot) -> list[Action]:
        actions = []
        for target, stored in snapshot.cluster.operator_requests.items():
            saved = snapshot.operator_requests.get(target)
            is_replaced = saved is None or saved.mod_revision or not snapshot.cluster_synced
            if saved != stored and target not in snapshot.pending_writes and is_replaced:
                cause = Cause(Reason.OPERATOR, "as stored")
                actions.append(AcceptRequest(target, cause, stored))
        return actions or original(snapshot)

    patch.setattr(operator_requests, "decide_request_actions", decide_request_actions)


def delay_start_after_reports(patch: pytest.MonkeyPatch) -> None:
    original = prerequisites.find_unmet_here
    patch.setattr(prerequisites, "find_unmet_here", lambda g, s: "has failed" if g.ended else original(g, s))


def assume_synced(node: SimulatedNode) -> None:
    node.synced_at = node.cluster.now


# A watch that has stalled looks like one without changes.
WITHOUT_LEASE = SyncRules(assume_synced, lambda node: bool(node.state.cluster.etcd_data_id))
RANKS = ("rank_exits", "rank_exits", "rank_hangs")
ETCD = ("etcd_is_unavailable", "etcd_is_backed_up", "etcd_is_backed_up", "etcd_is_restored", "etcd_is_restored")
STARTS = ("rank_exits", "rank_exits", "start_stalls", "host_reboots")
UPGRADES = ("protocol_changes", "protocol_changes")
REQUESTS = ("operator_pauses", "operator_stops_node")
MUTANTS = [
    Mutant(
        "records are written without a comparison",
        "",
        inject(*RANKS, "node_is_disconnected"),
        ignore_changed_records,
    ),
    Mutant(
        "ranks start before the group record says so",
        "",
        inject(*RANKS, "operator_stops_node", "watches_are_slow"),
        start_without_group_start,
    ),
    Mutant(
        "an absent node has failed", "B", inject("daemon_exits", "node_is_disconnected"), treat_absence_as_failure
    ),
    Mutant("a node that does not answer has failed", "B", inject("network_is_cut"), treat_silence_as_refusal),
    Mutant("a stalled watch is trusted", "D", lambda seed: start_second_ring(seed, WITHOUT_LEASE)),
    Mutant("a removed fence is used", "A", use_outdated_fence, ignore_changed_fences),
    Mutant("a later request is overlooked", "F", miss_a_pause, ignore_later_requests),
    Mutant("former nodes are forgotten", "A", inject("node_leaves_cluster_file"), forget_former_nodes),
    Mutant("a stopping group restarts again", "B", inject(*RANKS, coupled=True), restart_stopping_coupled_groups),
    Mutant("a coupled restart is a failure", "B", inject(*RANKS, coupled=True), treat_coupled_restart_as_failure),
    Mutant("protocol versions are ignored", "H", inject(*RANKS, *UPGRADES), ignore_protocol_versions),
    Mutant("start timeouts are ignored", "G", inject(*STARTS), ignore_start_timeouts),
    Mutant("older records are accepted", "E", inject(*ETCD, *RANKS), accept_older_records),
    Mutant("older requests are accepted", "F", inject(*ETCD, *REQUESTS), accept_older_requests),
    Mutant(
        "a start depends on reports",
        "P",
        lambda seed: simulate(seed, 3, RANKS, 2, rules=SyncRules(compares_decisions=True)),
        delay_start_after_reports,
    ),
]
