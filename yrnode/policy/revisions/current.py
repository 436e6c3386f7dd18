"""Decide which revision is the current one, and which texts this node needs.

The highest number counts. For equal numbers the one in etcd counts, and so does any revision against a mere file.
"""

from __future__ import annotations

from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.message import Message
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import ComponentRollout, get_number, split_id
from yrnode.model.rollout_target import StatePlace
from yrnode.policy.cluster import protocol
from yrnode.policy.revisions.api_keys import list_revisions_with_kept_keys

MAX_REVISIONS_AHEAD = 10**6
"""No node can have missed more. A number that is further ahead is replaced, or none would be left for `apply`."""


def choose_current(facts: Facts) -> str:
    """Return the revision that this node should have as the current one."""
    own = facts.revisions.current
    stored = None if _has_wrong_mark(facts) else facts.cluster.current_revision
    number = 0 if facts.revisions.is_provisional else get_number(own)
    return stored.id if stored and 0 <= get_number(stored.id) - number <= MAX_REVISIONS_AHEAD else own


def _has_wrong_mark(facts: Facts) -> bool:
    """Whether a node with an empty disk has taken this cluster for a new one, and stored its file as such."""
    revisions = facts.revisions
    stored = facts.cluster.current_revision
    own = revisions.rendered.get(revisions.current)
    if stored is None or own is None or get_number(stored.id) != 1 or revisions.is_provisional:
        return False
    return (stored.is_secured and not own.is_secured) or (stored.is_filtered and not own.is_filtered)


def should_make_current(chosen: str, revisions: RevisionView, *, is_stored: bool) -> bool:
    """Whether a loaded revision becomes the current one. `is_stored`: etcd has a current revision."""
    if revisions.is_provisional and not is_stored:
        return False
    # The node's own file may turn out to be the first revision. It has no rollout states until then.
    return chosen != revisions.current or not revisions.rollouts


def should_store_current(facts: Facts) -> bool:
    """Whether this node writes its revision to etcd: the first one of the cluster, or one that etcd has lost."""
    revisions = facts.revisions
    is_stored = facts.cluster.current_id == choose_current(facts) and not _has_wrong_mark(facts)
    if not facts.cluster_synced or is_stored:
        return False
    if not revisions.is_provisional:
        return True
    is_known = any(node.health.revisions.current for node in facts.cluster.nodes.values())
    return not is_known and facts.node_name == revisions.rendered[revisions.current].nodes[0]


def list_needed_revisions(facts: Facts) -> frozenset[str]:
    """Return the current revision, and all that a target runs, is about to run or needs for a return."""
    revisions = facts.revisions
    states = [known.record.rollout for known in facts.groups.values()]
    states += [stored.record.rollout for stored in facts.cluster.records.values()]
    states += revisions.rollouts.values()
    reports = (node.health.revisions for node in facts.cluster.nodes.values())
    states += (reported.rollout for report in reports for reported in report.components.values())
    needed = {revisions.current, choose_current(facts), revisions.router_revision, *revisions.installed.values()}
    needed.update(revision for state in states for revision in (state.revision, state.good, state.returned_from))
    needed.update(request.rollout.revision for request in facts.operator_requests.values() if request.rollout)
    needed.update(list_revisions_with_kept_keys(states, facts))
    return frozenset(each for revision in filter(get_number, needed) for each in (revision, *split_id(revision)))


def list_component_rollouts(name: str, facts: Facts) -> dict[str, ComponentRollout]:
    """Return by node what the present nodes of a target that is no group have published."""
    if facts.revisions.targets[name].state_place is StatePlace.OWN_NODES:
        # Only its own node has recorded that it runs there.
        return dict(_index_component_rollouts(facts).get(name, {}))
    nodes = facts.names.component_nodes.get(name, ())
    return {node: found for node in nodes if (found := facts.cluster.get_component_report(node, name))}


@derive_once
def _index_component_rollouts(facts: Facts) -> dict[str, dict[str, ComponentRollout]]:
    by_target: dict[str, dict[str, ComponentRollout]] = {}
    for node in sorted(facts.cluster.nodes):
        for name, rollout in facts.cluster.nodes[node].health.revisions.components.items():
            by_target.setdefault(name, {})[node] = rollout
    return by_target


def find_change_blocker(facts: Facts) -> str:
    """Return why `apply` and `rollout` are rejected at present, or an empty string."""
    if not facts.etcd_available or not facts.cluster_synced:
        return Message(
            "etcd is unreachable; nothing was changed; retry when it is back",
            "etcd 不可达；未做任何更改；请在其恢复后重试",
        )
    if facts.write_rejection is not None:
        return Message("etcd rejects writes; see yrnode status", "etcd 拒绝写入；请查看 yrnode status")
    known = [node.health.revisions.current for node in facts.cluster.nodes.values()]
    known += [] if facts.revisions.is_provisional else [facts.revisions.current]
    if not facts.records_restored or max(map(get_number, known), default=0) > get_number(facts.cluster.current_id):
        return Message(
            "etcd lost data, which the nodes are restoring; retry in a few seconds",
            "etcd 丢失了数据，各节点正在恢复；请稍后重试",
        )
    return protocol.describe_mismatch(facts)
