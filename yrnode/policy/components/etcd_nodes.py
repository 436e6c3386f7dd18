"""Decide how etcd follows a change of `etcd.nodes` while the cluster runs.

A new member joins as a learner, which has no vote, and is promoted when it has all data. Example: d replaces c.

    c is dead    d removes c's member, joins, and promotes itself
    c runs       d joins and promotes itself, c stops, and d removes c's member

While etcd grows from one member to three, it has two voting members for a few seconds, and needs both.

Only a node that has the current revision and replacements changes the member list, so an outdated one
cannot undo a change.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from yrnode.model.cause import Cause, Reason
from yrnode.model.etcd_member import ActiveEtcdCluster, EtcdMemberOperation, EtcdMemberStep, PeerUrls
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import RUNNING, ComponentState, Tier
from yrnode.model.message import Message
from yrnode.model.text import join_names
from yrnode.policy.cluster import replacements
from yrnode.policy.components.etcd_member import create_step, describe_members, get_quorum_size

LEFT_CAUSE = Cause(Reason.OPERATOR, Message("etcd.nodes no longer has this node", "etcd.nodes 已不包含本节点"))
STOP_ADVICE = "stop yrnode on all nodes, run yrnode apply --local FILE on each, and start them"


def list_members(facts: Facts) -> tuple[str, ...]:
    """Return `etcd.nodes` of the current revision."""
    return facts.names.component_nodes.get(ETCD_COMPONENT, ())


def has_current_nodes(facts: Facts) -> bool:
    """Whether this node is known to have the same `etcd.nodes` as the others."""
    stored = facts.cluster.current_revision
    has_revision = stored is None or stored.id == facts.revisions.current
    return facts.cluster_synced and has_revision and replacements.is_agreed(facts)


def is_member_ready(node: str, facts: Facts) -> bool:
    reported = facts.cluster.get_component_report(node, ETCD_COMPONENT)
    return reported is not None and reported.state is ComponentState.READY


def find_unsafe_change(voters: Sequence[str], new: Sequence[str], facts: Facts) -> str:
    """Return why a running etcd cannot go from the nodes of its voting members to `new`, or an empty string."""
    leaving = [node for node in voters if node not in new]
    staying = [node for node in voters if node in new]
    unready = [node for node in staying if not is_member_ready(node, facts)]
    if leaving and len(voters) == 1:
        return f"the only member cannot leave {voters[0]}; first add two members, then replace this one"
    if len(new) < len(voters):
        return f"a running etcd cannot shrink from {len(voters)} members to {len(new)}; {STOP_ADVICE}"
    if len(leaving) > 1:
        return f"{' and '.join(leaving)} would leave together; replace one member at a time"
    if leaving and len(staying) == 1:
        return f"the member on {leaving[0]} cannot leave before a third one has joined"
    is_growing = len(new) > len(list_members(facts))
    if unready and (is_growing or len(staying) - len(unready) < get_quorum_size(len(voters))):
        return f"the member on {unready[0]} is not ready, and this change needs it; repair or replace it first"
    if is_growing and (absent := [node for node in new if node not in facts.cluster.nodes]):
        # Two of three members would tolerate no loss, and depend on two machines.
        return f"node {absent[0]} is absent; first add it to nodes and start yrnode there, then add it to etcd.nodes"
    return ""


def decide_running_step(
    node: str, peer_urls: PeerUrls, cluster: ActiveEtcdCluster, has_current_revision: bool
) -> EtcdMemberStep | None:
    """Return what the node's running member changes in the member list next. None if nothing is left to do."""
    members = describe_members(cluster)
    own = next((member for member in cluster.members if member.find_node(peer_urls) == node), None)
    if own is None:
        return None
    if own.is_learner:
        return create_step(
            EtcdMemberOperation.PROMOTE_MEMBER, Message("has copied the data", "已同步完数据"), members, own.id
        )
    if peer_urls[node] not in own.peer_urls and len(cluster.members) == 1:
        # A single member keeps its data when its address, its port or TLS changes.
        message = Message(
            "was listed at {}, which new members cannot reach",
            "原登记地址为 {}，新成员无法访问",
            join_names(own.peer_urls),
        )
        return create_step(EtcdMemberOperation.UPDATE_MEMBER, message, members, own.id)
    former = next((member for member in cluster.members if not member.find_node(peer_urls)), None)
    if former is None:
        return None
    voters = {member.find_node(peer_urls) for member in cluster.members if not member.is_learner}
    if not has_current_revision or not voters >= peer_urls.keys():
        return create_step(
            EtcdMemberOperation.WAIT,
            Message(
                "keeps {} until all of etcd.nodes have joined",
                "保留 {}，直到 etcd.nodes 中的节点全部加入",
                former.label,
            ),
        )
    message = Message("the member {}, which etcd.nodes no longer has", "成员 {} 已不在 etcd.nodes 中", former.label)
    return create_step(EtcdMemberOperation.REMOVE_MEMBER, message, members, former.id)


def has_left(component: ComponentView, facts: Facts) -> bool:
    """Whether the component is a member that has to stop for good. It keeps its vote until its successor is ready."""
    members = list_members(facts)
    if component.tier is not Tier.ETCD or not members or facts.node_name in members:
        return False
    has_ended = component.state not in RUNNING or component.exit_cause is not None
    return has_ended or all(is_member_ready(node, facts) for node in members)


def describe_change(old: Collection[str], new: Collection[str]) -> str:
    """Describe what etcd does after `apply`. Empty if it keeps its members."""
    joining = [node for node in new if node not in old]
    leaving = ", ".join(node for node in old if node not in new)
    if leaving:
        return f"{', '.join(joining)} replaces {leaving} now" if joining else f"{leaving} will not join"
    return f"{' and '.join(joining)} join now, one at a time" if joining else ""
