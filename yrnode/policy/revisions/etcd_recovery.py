"""Decide whether a new etcd may replace one whose machines are dead, and which etcd a node follows.

The new etcd has a later revision than the old one can have. So a node that finds both follows the new one.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.facts import Connection, Facts
from yrnode.model.revision import get_number
from yrnode.policy.components.etcd_member import get_quorum_size
from yrnode.policy.components.etcd_nodes import list_members
from yrnode.policy.revisions.current import MAX_REVISIONS_AHEAD

REVISION_STEP = 100
"""The revision of a recovery also has to be later than those that its node has missed."""


def is_later_revision(found: str, facts: Facts) -> bool:
    """Whether an etcd with this current revision takes precedence over the one of this node's revision."""
    own = facts.revisions.current
    ahead = get_number(found) - get_number(own)
    if not 0 <= ahead <= MAX_REVISIONS_AHEAD:
        return False
    # Of two recoveries at the same time, all nodes choose the same one.
    return ahead > 0 or found > own or (facts.revisions.is_provisional and found != own)


def has_later_replacements(found: str, replacements: int, facts: Facts) -> bool:
    """Whether another node has this revision with more replacements. Spares become members without a new revision."""
    return found == facts.revisions.current and replacements > facts.revisions.replacements.count


def is_successor(node: str, found: str, replacements: int, facts: Facts) -> bool:
    """Whether the etcd on `node` has replaced the one that this node uses. `found`: its current revision."""
    stored = facts.cluster.current_revision
    is_known = node == facts.etcd_search.successor
    if has_later_replacements(found, replacements, facts):
        # A node that reads its own etcd is about to get them there.
        return is_known or not facts.cluster_synced
    # While this node lags behind its own etcd, each member of that has a later revision too.
    is_lagging = stored is not None and facts.cluster_synced and is_later_revision(stored.id, facts)
    if stored and is_lagging and not is_known and (get_number(found), found) <= (get_number(stored.id), stored.id):
        return False
    return is_later_revision(found, facts)


def list_lost_members(connections: Mapping[str, Connection], facts: Facts) -> tuple[str, ...]:
    """Return the members whose machines do not answer, if the others have no quorum without them."""
    members = list_members(facts)
    silent = tuple(node for node in members if connections.get(node) is Connection.NO_ANSWER)
    return silent if len(members) - len(silent) < get_quorum_size(len(members)) else ()


def is_cut_off(connections: Mapping[str, Connection]) -> bool:
    """Whether several other nodes exist and none answers. This node's own network has probably failed then."""
    return len(connections) > 1 and all(found is Connection.NO_ANSWER for found in connections.values())


def find_recovery_blocker(connections: Mapping[str, Connection], facts: Facts) -> str:
    """Return why this node must not start a new etcd, or an empty string. `connections`: to the other nodes."""
    members = list_members(facts)
    if successor := facts.etcd_search.successor:
        advice = f"if you have started it there, run: yrnode recover-etcd --follow {successor}"
        return f"a newer etcd already runs on {successor}; {advice}"
    if facts.etcd_available:
        return "etcd works; to move a member, change etcd.nodes and apply the file"
    if facts.revisions.is_provisional:
        return "this node has saved no revision; run this command on a node that has run before"
    if not list_lost_members(connections, facts):
        running = ", ".join(node for node in members if connections.get(node) is not Connection.NO_ANSWER)
        return f"the machine of {running} responds; start yrnode and etcd there, or power it off first"
    return ""
