"""Decide which prefill groups may compute the prompts of a decode group behind `kind: relay`.

Decode cannot recognize the blocks of other weights, and would give wrong responses from them. But the two roles may
name the same weights by different paths, so groups that differ are paired if one revision has them side by side.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.layout import GroupLayout
from yrnode.policy.cluster.operator_requests import get_group_record


@derive_once
def pair_stages(facts: Facts) -> dict[str, list[str]]:
    """Return the prefill groups of each decode group. It is empty unless the relay connects them."""
    router = facts.router_layout
    pairs = {}
    for decode in router.decode if router.is_relay else ():
        pairs[decode] = [name for name in router.list_prefill_groups(decode) if may_pair(name, decode, facts)]
    return pairs


def list_unpaired_groups(facts: Facts) -> list[str]:
    """Return the decode groups that can get no request before a rollout."""
    return [decode for decode, prefill in pair_stages(facts).items() if not prefill]


def may_pair(one: str, other: str, facts: Facts) -> bool:
    """Whether the relay may connect these groups of different roles, with the revisions that they run."""
    revisions = facts.revisions
    running = {name: _get_running_revision(name, facts) for name in (one, other)}
    if not all(running.values()):
        # A new daemon without etcd knows only its own groups, and must not end a service that works.
        running = dict.fromkeys(running, revisions.router_revision or revisions.current)
    first, second = (revisions.get_layout(running[name], name) for name in (one, other))
    if first is None or second is None or not (first.hands_off and second.hands_off):
        return False
    if first.pairing == second.pairing:
        return True
    files = (revisions.rendered[revision].layouts for revision in (*running.values(), revisions.current))
    return any(_declares_pair(layouts, {one: first, other: second}) for layouts in files)


def _get_running_revision(name: str, facts: Facts) -> str:
    record = get_group_record(name, facts)
    return record.rollout.revision if record else ""


def _declares_pair(layouts: Mapping[str, GroupLayout], pair: Mapping[str, GroupLayout]) -> bool:
    """Whether a revision has the two as peers, each with the weights that it runs."""
    if any(name not in layouts or layouts[name].pairing != running.pairing for name, running in pair.items()):
        return False
    one, other = pair
    return other in layouts[one].peer_set and not are_two_versions(one, other, layouts)


def are_two_versions(one: str, other: str, layouts: Mapping[str, GroupLayout]) -> bool:
    """Whether each of two groups that differ has a peer with its own weights, as in a blue-green deployment."""
    both = layouts[one], layouts[other]
    return all(any(layouts[peer].pairing == own.pairing for peer in own.peers) for own in both)
