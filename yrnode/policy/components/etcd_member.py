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
from yrnode.model.message import Message, join_messages
from yrnode.model.text import join_names

QUORUM_CHECK: CheckName = "quorum"
UNREACHABLE_TIMEOUT_S = 10.0
"""A node that has been unreachable for less may still report that a cluster exists."""
INTERRUPTED_FIRST_START = Cause(
    Reason.ETCD_MEMBERSHIP,
    Message("was interrupted during its first start; no data is lost", "首次启动被中断；没有数据丢失"),
    Message("the write-ahead log has no entries", "预写日志中没有记录"),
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
            message = Message(
                "has data without a write-ahead log, which it would ignore", "有数据但没有预写日志，这些数据将被忽略"
            )
            return create_step(
                EtcdMemberOperation.SET_DATA_ASIDE, message, Message("member/wal does not exist", "member/wal 不存在")
            )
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
    message = Message("belongs to another cluster than the other nodes' members", "与其他节点的成员不属于同一集群")
    return Cause(Reason.ETCD_MEMBERSHIP, message, history.last_result.detail, ETCD_COMPONENT)


def _start_with_data(view: EtcdMemberView, cluster: ActiveEtcdCluster | None) -> EtcdMemberStep:
    if cluster is None:
        if view.removed_from_cluster:
            message = Message(
                "needs a quorum of {} to join again: it was removed from its cluster",
                "已被移出集群，需要 {} 达到法定人数才能重新加入",
                _list_other_nodes(view),
            )
            return create_step(EtcdMemberOperation.WAIT, message)
    elif mismatch := _find_data_mismatch(view, cluster):
        message = Message("has data that cannot be used: {}", "的数据无法使用：{}", mismatch)
        return create_step(EtcdMemberOperation.SET_DATA_ASIDE, message, describe_members(cluster))
    return create_step(EtcdMemberOperation.START, Message("has data of its cluster", "已有本集群的数据"))


def _find_data_mismatch(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> str:
    """Return why this node's data do not fit to the cluster, or an empty string."""
    saved = view.saved_membership or SavedMembership()
    # The data may be an older backup, so their own numbers count. The saved ones are those of the last ready member.
    has_identity = any(view.data_identity)
    cluster_id, member_id = view.data_identity if has_identity else (saved.cluster_id, saved.member_id)
    etcd_data_id = saved.etcd_data_id if saved.member_id == member_id else ""
    if cluster_id and cluster_id != cluster.cluster_id:
        return Message(
            "they belong to cluster {:x}, the running cluster is {:x}",
            "数据属于集群 {:x}，而运行中的集群是 {:x}",
            cluster_id,
            cluster.cluster_id,
        )
    if etcd_data_id and etcd_data_id != cluster.etcd_data_id:
        return Message(
            "they have the data ID {}, the running cluster has {}",
            "数据 ID 为 {}，而运行中的集群为 {}",
            etcd_data_id,
            cluster.etcd_data_id,
        )
    if member_id and member_id not in {member.id for member in cluster.members}:
        return Message("their member {:x} was removed from the cluster", "其成员 {:x} 已被移出集群", member_id)
    if view.removed_from_cluster and not (cluster_id and member_id and etcd_data_id):
        return Message("their member does not belong to the cluster", "其成员不属于该集群")
    return ""


def _create_cluster_or_wait(view: EtcdMemberView) -> EtcdMemberStep:
    if view.active_cluster is not None:
        message = Message(
            "cannot join etcd on {}, which has no data of this yrnode cluster",
            "无法加入 {} 上的 etcd：其中没有本 yrnode 集群的数据",
            view.active_cluster.node,
        )
        return create_step(EtcdMemberOperation.WAIT, message, describe_members(view.active_cluster))
    established, new, unreachable = (
        [node for node, status in view.peer_port_statuses.items() if status is wanted]
        for wanted in (PeerPortStatus.ESTABLISHED, PeerPortStatus.NEW, PeerPortStatus.UNREACHABLE)
    )
    if view.saved_membership is not None or established:
        message = Message(
            "needs a quorum of {}: it has no data, but its cluster exists",
            "需要 {} 达到法定人数：本成员没有数据，但集群已存在",
            _list_other_nodes(view),
        )
        source = (
            Message("reported by {}", "由 {} 上报", join_names(established))
            if established
            else Message("this node was a member", "本节点曾是成员")
        )
        return create_step(EtcdMemberOperation.WAIT, message, join_messages("; ", (source, view.advice)))
    size = len(view.peer_urls)
    quorum = get_quorum_size(len(view.peer_urls))
    found = Message("{} of {} members found", "已找到 {} / {} 个成员", 1 + len(new), size)
    if 1 + len(new) < quorum:
        message = Message(
            "needs {} of {} members for its first start; unreachable: {}",
            "首次启动需要 {} / {} 个成员；不可达：{}",
            quorum,
            size,
            join_names(unreachable),
        )
        return create_step(EtcdMemberOperation.WAIT, message, found)
    recent = [node for node in unreachable if view.unreachable_for_s.get(node, 0.0) < UNREACHABLE_TIMEOUT_S]
    if recent:
        nodes = ", ".join(recent)
        message = Message(
            "needs up to {:g} s to reach {}: a cluster may exist there",
            "最多等待 {:g} 秒以连接 {}：那里可能已有集群",
            UNREACHABLE_TIMEOUT_S,
            nodes,
        )
        return create_step(EtcdMemberOperation.WAIT, message, Message("{}, all new", "{}，均为新成员", found))
    members = ", ".join((view.node_name, *new))
    return create_step(
        EtcdMemberOperation.CREATE_CLUSTER,
        Message("found no existing cluster", "未发现已有集群"),
        Message("new members: {}", "新成员：{}", members),
    )


def _join_cluster(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> EtcdMemberStep:
    members = describe_members(cluster)
    if not view.has_current_revision:
        return create_step(
            EtcdMemberOperation.WAIT,
            Message("needs the current revision before it joins", "加入前需要获得当前修订版本"),
            members,
        )
    own = next((member for member in cluster.members if view.peer_url in member.peer_urls), None)
    if own is None:
        namesake = next((member for member in cluster.members if member.name == view.node_name), None)
        if namesake is None:
            return _add_member(view, cluster)
        urls = ", ".join(namesake.peer_urls)
        message = Message(
            "is listed in its cluster at {} instead of {}", "在集群中登记的地址是 {}，而非 {}", urls, view.peer_url
        )
        advice = Message(
            "if that member no longer exists, run: yrnode etcdctl member remove {:x}",
            "若该成员已不存在，请执行：yrnode etcdctl member remove {:x}",
            namesake.id,
        )
        return create_step(EtcdMemberOperation.WAIT, message, advice)
    may_have_voted = view.saved_membership is not None and not own.is_learner
    if own.id == view.added_member_id or not (own.started or may_have_voted):
        step = create_step(
            EtcdMemberOperation.JOIN_CLUSTER,
            Message("has an unused entry in the member list", "在成员列表中有未使用的条目"),
            members,
        )
        return replace(step, members=cluster.members)
    message = Message("has lost its data; a new member replaces {:x}", "数据已丢失；将由新成员取代 {:x}", own.id)
    return create_step(EtcdMemberOperation.REMOVE_MEMBER, message, members, own.id)


def _add_member(view: EtcdMemberView, cluster: ActiveEtcdCluster) -> EtcdMemberStep:
    """Return the next step towards adding this node to etcd's members.

    etcd accepts one learner at a time, and only while all voting members run.
    """
    members = describe_members(cluster)
    nodes = {member: member.find_node(view.peer_urls) for member in cluster.members}
    for member, node in nodes.items():
        if not node and (member.is_learner or member.id not in view.responding_members):
            message = Message(
                "the member {}, which etcd.nodes no longer has", "成员 {} 已不在 etcd.nodes 中", member.label
            )
            return create_step(EtcdMemberOperation.REMOVE_MEMBER, message, members, member.id)
    for member, node in nodes.items():
        if member.is_learner:
            return create_step(EtcdMemberOperation.WAIT, Message("joins after {}", "将在 {} 之后加入", node), members)
        if node and len(nodes) == 1 and view.peer_urls[node] not in member.peer_urls:
            return create_step(
                EtcdMemberOperation.WAIT,
                Message("joins when {} has corrected its peer URL", "将在 {} 更正 peer 地址后加入", node),
                members,
            )
    return create_step(
        EtcdMemberOperation.ADD_MEMBER, Message("was not in the member list", "此前不在成员列表中"), members
    )


def format_initial_cluster(view: EtcdMemberView, members: tuple[EtcdMemberEntry, ...]) -> str:
    """Return the value of `--initial-cluster`. etcd compares only the URLs, but every name must be unique."""
    nodes = {url: node for node, url in view.peer_urls.items()}
    names = {member.id: nodes.get(member.peer_urls[0], f"{member.id:x}") for member in members}
    return ",".join(f"{names[member.id]}={url}" for member in members for url in member.peer_urls)


def _list_other_nodes(view: EtcdMemberView) -> str:
    return ", ".join(node for node in view.peer_urls if node != view.node_name)


def describe_members(cluster: ActiveEtcdCluster) -> str:
    members = (f"{m.name or '-'} {m.id:x}{'' if m.started else ' (not started)'}" for m in cluster.members)
    return Message("members according to {}: {}", "{} 上的成员列表：{}", cluster.node, join_names(members))


def create_step(operation: EtcdMemberOperation, message: str, detail: str = "", member_id: int = 0) -> EtcdMemberStep:
    return EtcdMemberStep(operation, Cause(Reason.ETCD_MEMBERSHIP, message, detail, ETCD_COMPONENT), member_id)
