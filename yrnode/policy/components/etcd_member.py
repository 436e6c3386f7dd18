"""Decide how this node's etcd member starts: with its data, as part of a new cluster, or by joining an existing one.

The only mistake that cannot be repaired is a second cluster beside the first one. So a node creates a cluster only if
it never had a ready member, a majority reports the same, and no other node that may know of a cluster is unreachable.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.etcd_member import (
    ActiveEtcdCluster,
    EtcdDataState,
    EtcdMemberEntry,
    EtcdMemberOperation,
    EtcdMemberStep,
    EtcdMemberView,
    MembershipNotice,
    PeerPortStatus,
    SavedMembership,
)
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import RUNNING

QUORUM_CHECK: CheckName = "quorum"
UNREACHABLE_TIMEOUT_S = 10.0
"""A node that has been unreachable for less may still report that a cluster exists."""
INTERRUPTED_FIRST_START = Cause(
    Reason.ETCD_MEMBERSHIP,
    "was interrupted during its first start; no data is lost",
    "the write-ahead log has no entries",
    ETCD_COMPONENT,
)


def get_quorum_size(members: int) -> int:
    return members // 2 + 1


def decide_step(view: EtcdMemberView) -> EtcdMemberStep:
    """Return the next step. After each one but START, CREATE_CLUSTER and JOIN_CLUSTER the node looks again."""
    cluster = view.active_cluster if view.active_cluster is not None and view.active_cluster.etcd_data_id else None
    match view.data_state:
        case EtcdDataState.COMPLETE:
            return _start_with_data(view, cluster)
        case EtcdDataState.INCOMPLETE:
            message = "has data without a write-ahead log, which it would ignore"
            return create_step(EtcdMemberOperation.SET_DATA_ASIDE, message, "member/wal does not exist")
        case EtcdDataState.UNUSED:
            return EtcdMemberStep(EtcdMemberOperation.SET_DATA_ASIDE, INTERRUPTED_FIRST_START)
        case EtcdDataState.NONE:
            return _create_cluster_or_wait(view) if cluster is None else _join_cluster(view, cluster)


def merge_port_status(previous: PeerPortStatus | None, status: PeerPortStatus) -> PeerPortStatus:
    """Return what is known of a node during this start. A node that reported a cluster may become unreachable."""
    is_known = status is PeerPortStatus.UNREACHABLE and previous is PeerPortStatus.ESTABLISHED
    return PeerPortStatus.ESTABLISHED if is_known else status


def choose_membership_notice(view: EtcdMemberView) -> MembershipNotice | None:
    """Return what this node reports on its peer port while it waits. It does not repeat what other nodes report."""
    if view.added_member_id or (view.active_cluster is not None and view.active_cluster.etcd_data_id):
        # The members would send every message for this node's entry to the port, each with a new TLS handshake.
        return None
    if view.saved_membership is not None or view.data_state is not EtcdDataState.NONE:
        return MembershipNotice.ESTABLISHED
    if view.active_cluster is not None or PeerPortStatus.ESTABLISHED in view.peer_port_statuses.values():
        return None
    return MembershipNotice.NEW


def has_working_replicas(component: ComponentView, facts: Facts) -> bool:
    """Whether other nodes replace this component while it does not run: an etcd member whose cluster has a quorum."""
    return component.spec.replicas > 1 and facts.etcd_available


def find_membership_failure(component: ComponentView) -> Cause | None:
    """Return why the running member is useless, if the other nodes form a cluster without it."""
    history = component.checks.get(QUORUM_CHECK)
    if component.state not in RUNNING or history is None or not history.failing:
        return None
    if not history.last_result.measurements.get("foreign_members"):
        return None
    message = "belongs to another cluster than the other nodes' members"
    return Cause(Reason.ETCD_MEMBERSHIP, message, history.last_result.detail, ETCD_COMPONENT)


def _start_with_data(view: EtcdMemberView, cluster: ActiveEtcdCluster | None) -> EtcdMemberStep:
    if cluster is None:
        if view.removed_from_cluster:
            message = f"needs a quorum of {_list_other_nodes(view)} to join again: it was removed from its cluster"
            return create_step(EtcdMemberOperation.WAIT, message)
    elif mismatch := _find_data_mismatch(view, cluster):
        message = f"has data that cannot be used: {mismatch}"
        return create_step(EtcdMemberOperation.SET_DATA_ASIDE, message, describe_members(cluster))
    return create_step(EtcdMemberOperation.START, "has data of its cluster")


def _find_data_mismatch(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> str:
    """Return why this node's data do not fit to the cluster, or an empty string."""
    saved = view.saved_membership or SavedMembership()
    # The data may be an older backup, so their own numbers count. The saved ones are those of the last ready member.
    has_identity = any(view.data_identity)
    cluster_id, member_id = view.data_identity if has_identity else (saved.cluster_id, saved.member_id)
    etcd_data_id = saved.etcd_data_id if saved.member_id == member_id else ""
    if cluster_id and cluster_id != cluster.cluster_id:
        return f"they belong to cluster {cluster_id:x}, the running cluster is {cluster.cluster_id:x}"
    if etcd_data_id and etcd_data_id != cluster.etcd_data_id:
        return f"they have the data ID {etcd_data_id}, the running cluster has {cluster.etcd_data_id}"
    if member_id and member_id not in {member.id for member in cluster.members}:
        return f"their member {member_id:x} was removed from the cluster"
    if view.removed_from_cluster and not (cluster_id and member_id and etcd_data_id):
        return "their member does not belong to the cluster"
    return ""


def _create_cluster_or_wait(view: EtcdMemberView) -> EtcdMemberStep:
    if view.active_cluster is not None:
        message = f"cannot join etcd on {view.active_cluster.node}, which has no data of this yrnode cluster"
        return create_step(EtcdMemberOperation.WAIT, message, describe_members(view.active_cluster))
    established, new, unreachable = (
        [node for node, status in view.peer_port_statuses.items() if status is wanted]
        for wanted in (PeerPortStatus.ESTABLISHED, PeerPortStatus.NEW, PeerPortStatus.UNREACHABLE)
    )
    if view.saved_membership is not None or established:
        message = f"needs a quorum of {_list_other_nodes(view)}: it has no data, but its cluster exists"
        source = f"reported by {', '.join(established)}" if established else "this node was a member"
        return create_step(EtcdMemberOperation.WAIT, message, "; ".join(filter(None, (source, view.advice))))
    size = len(view.peer_urls)
    quorum = get_quorum_size(len(view.peer_urls))
    found = f"{1 + len(new)} of {size} members found"
    if 1 + len(new) < quorum:
        message = f"needs {quorum} of {size} members for its first start; unreachable: {', '.join(unreachable)}"
        return create_step(EtcdMemberOperation.WAIT, message, found)
    recent = [node for node in unreachable if view.unreachable_for_s.get(node, 0.0) < UNREACHABLE_TIMEOUT_S]
    if recent:
        nodes = ", ".join(recent)
        message = f"needs up to {UNREACHABLE_TIMEOUT_S:g} s to reach {nodes}: a cluster may exist there"
        return create_step(EtcdMemberOperation.WAIT, message, f"{found}, all new")
    members = ", ".join((view.node_name, *new))
    return create_step(EtcdMemberOperation.CREATE_CLUSTER, "found no existing cluster", f"new members: {members}")


def _join_cluster(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> EtcdMemberStep:
    members = describe_members(cluster)
    if not view.has_current_revision:
        return create_step(EtcdMemberOperation.WAIT, "needs the current revision before it joins", members)
    own = next((member for member in cluster.members if view.peer_url in member.peer_urls), None)
    if own is None:
        namesake = next((member for member in cluster.members if member.name == view.node_name), None)
        if namesake is None:
            return _add_member(view, cluster)
        urls = ", ".join(namesake.peer_urls)
        message = f"is listed in its cluster at {urls} instead of {view.peer_url}"
        advice = f"if that member no longer exists, run: yrnode etcdctl member remove {namesake.id:x}"
        return create_step(EtcdMemberOperation.WAIT, message, advice)
    may_have_voted = view.saved_membership is not None and not own.is_learner
    if own.id == view.added_member_id or not (own.started or may_have_voted):
        step = create_step(EtcdMemberOperation.JOIN_CLUSTER, "has an unused entry in the member list", members)
        return replace(step, members=cluster.members)
    message = f"has lost its data; a new member replaces {own.id:x}"
    return create_step(EtcdMemberOperation.REMOVE_MEMBER, message, members, own.id)


def _add_member(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> EtcdMemberStep:
    """Return the next step towards adding this node to etcd's members.

    etcd accepts one learner at a time, and only while all voting members run.
    """
    members = describe_members(cluster)
    nodes = {member: member.find_node(view.peer_urls) for member in cluster.members}
    for member, node in nodes.items():
        if not node and (member.is_learner or member.id not in view.responding_members):
            message = f"the member {member.label}, which etcd.nodes no longer has"
            return create_step(EtcdMemberOperation.REMOVE_MEMBER, message, members, member.id)
    for member, node in nodes.items():
        if member.is_learner:
            return create_step(EtcdMemberOperation.WAIT, f"joins after {node}", members)
        if node and len(nodes) == 1 and view.peer_urls[node] not in member.peer_urls:
            return create_step(EtcdMemberOperation.WAIT, f"joins when {node} has corrected its peer URL", members)
    return create_step(EtcdMemberOperation.ADD_MEMBER, "was not in the member list", members)


def format_initial_cluster(view: EtcdMemberView, members: tuple[EtcdMemberEntry, ...]) -> str:
    """Return the value of `--initial-cluster`. etcd compares only the URLs, but every name must be unique."""
    nodes = {url: node for node, url in view.peer_urls.items()}
    names = {member.id: nodes.get(member.peer_urls[0], f"{member.id:x}") for member in members}
    return ",".join(f"{names[member.id]}={url}" for member in members for url in member.peer_urls)


def _list_other_nodes(view: EtcdMemberView) -> str:
    return ", ".join(node for node in view.peer_urls if node != view.node_name)


def describe_members(cluster: ActiveEtcdCluster) -> str:
    members = (f"{m.name or '-'} {m.id:x}{'' if m.started else ' (not started)'}" for m in cluster.members)
    return f"members according to {cluster.node}: {', '.join(members)}"


def create_step(operation: EtcdMemberOperation, message: str, detail: str = "", member_id: int = 0) -> EtcdMemberStep:
    return EtcdMemberStep(operation, Cause(Reason.ETCD_MEMBERSHIP, message, detail, ETCD_COMPONENT), member_id)
