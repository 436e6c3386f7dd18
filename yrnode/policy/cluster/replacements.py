"""Exchange the replacements of nodes between this node and etcd, and find out what they mean for a group.

The longer history counts, and of two equally long ones that in etcd. A node that loses its roles stops all its
components first, so that a later daemon still adopts those that run. Until it follows, it writes no record.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Connection, Facts, GroupView
from yrnode.model.group import GroupKind, GroupRecord
from yrnode.model.message import Message
from yrnode.model.replacement import Replacement, Replacements


def choose_replacements(facts: Facts) -> Replacements:
    """Return the ones that count. It is this node's own object if it has them."""
    revisions = facts.revisions
    own = revisions.replacements
    stored = facts.cluster.replacements
    if stored.count < own.count or stored.history[-1:] == own.history[-1:]:
        return own
    # A single node has nothing to exchange, and every user of its host may write to its etcd.
    current = revisions.rendered.get(revisions.current)
    return own if current is None or (len(current.nodes) == 1 and not revisions.is_provisional) else stored


def is_agreed(facts: Facts) -> bool:
    """Whether this node has the replacements that count, and etcd has lost none of them."""
    own = facts.revisions.replacements
    return choose_replacements(facts) is own and own.count <= facts.cluster.replacements.count


def find_own_replacement(facts: Facts) -> Replacement | None:
    """Return a replacement that changes the roles of this node, and that it does not follow yet."""
    own = facts.revisions.replacements
    chosen = choose_replacements(facts)
    if chosen is own:
        return None
    # etcd may have lost some, and have got others with their numbers.
    undone = (step for step in own.history if step.number >= chosen.history[0].number and step not in chosen.history)
    added = (step for step in chosen.history if step not in own.history)
    return next((step for step in (*added, *undone) if facts.node_name in (step.old, step.new)), None)


def choose_usable_replacements(facts: Facts) -> Replacements:
    """Return the ones that this node should render its revisions with now."""
    must_wait = find_own_replacement(facts) is not None and not facts.is_fully_stopped
    return facts.revisions.replacements if must_wait else choose_replacements(facts)


def find_stop_cause(facts: Facts) -> Cause | None:
    """Return why all components of this node stop, if they do."""
    step = find_own_replacement(facts)
    return Cause(Reason.OPERATOR, Message("{} replaces {}", "{} 接替 {}", step.new, step.old)) if step else None


def list_replaced_nodes(record: GroupRecord, facts: Facts) -> dict[str, str]:
    """Return the nodes that were replaced after the group's last start, each with its successor.

    No start waits for them: they were lost or drained, and no router has their ranks.
    """
    history = facts.revisions.replacements.history
    return {step.old: step.new for step in history if step.number > record.replacements and step.old in record.nodes}


def find_restart_cause(group: GroupView, facts: Facts) -> Cause | None:
    """Return a cause if the running generation has other nodes than its layout here. No rank starts for it."""
    record = group.record
    has_replacements = record.replacements or facts.revisions.replacements.history
    if not has_replacements or group.kind is not GroupKind.SERVING or facts.revisions.is_outdated(group.name):
        return None
    for old, new in list_replaced_nodes(record, facts).items():
        if old in facts.absent_nodes and facts.absent_nodes[old].connection is Connection.NO_ANSWER:
            return Cause(
                Reason.NODE_LOST,
                Message("lost its power or its network", "已断电或断网"),
                Message("{} has replaced it", "已由 {} 接替", new),
                node=old,
            )
        return Cause(Reason.NODE_LOST, Message("was replaced by {}", "已被 {} 替换", new), node=old)
    if record.nodes != group.nodes:
        return Cause(
            Reason.ETCD_DATA_LOST, Message("etcd lost a replacement of its nodes", "etcd 丢失了一条节点替换记录")
        )
    return None
