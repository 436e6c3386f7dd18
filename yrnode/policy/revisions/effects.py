"""Describe when each change of a new revision takes effect."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from yrnode.model.facts import Facts
from yrnode.model.layout import KEEPALIVED, ROUTER, find_cache, name_service
from yrnode.model.lifecycle import Tier
from yrnode.model.revision import ConfigChange, Effect
from yrnode.model.rollout_target import StatePlace
from yrnode.model.units import format_time_span
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.components import etcd_nodes
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.joined_groups import describe_block_change, list_active_groups, list_groups_on
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_plan import RolloutPlan, changes_router_scheme, plan_rollout

_DECLARED_EFFECTS: dict[Effect | None, str] = {
    Effect.NOW: "takes effect now",
    Effect.DAEMON_RESTART: "takes effect when yrnode restarts, which stops nothing else",
}
_FILTER_REMOVAL = "removes the port filter now, so every host can reach the inner ports"


def describe_effects(changes: Sequence[ConfigChange], compared: str, facts: Facts) -> list[tuple[ConfigChange, str]]:
    """Return the changes of the file and then the derived ones, each with its effect.

    `facts`: as if the new revision were the current one. `compared`: the revision that it replaces.
    """
    revisions = facts.revisions
    pending = {
        status.name: status.changes
        for status in list_target_statuses(facts)
        if status.is_pending
        and (status.is_removed or revisions.is_different(status.name, compared, revisions.current))
    }
    by_target = {}
    for name, from_running in pending.items():
        # A change back to the running value needs no rollout.
        differing = _KeyIndex([from_running])
        by_target[name] = [c for c in revisions.rendered[compared].changes.get(name, ()) if differing.find(c.key)]
    rollouts = [_describe_rollout(target, compared, facts) for target in by_target]
    written = _KeyIndex([changes])
    derived = {own.key: own for found in by_target.values() for own in found if not written.find(own.key)}
    affected = _KeyIndex(by_target.values())
    workers = _describe_workers(facts)
    effects = []
    for change in (*changes, *derived.values()):
        targets = [rollouts[position] for position in sorted(affected.find(change.key))]
        rollout = f"needs a rollout of {', '.join(targets)}" if targets else ""
        opens = _FILTER_REMOVAL if (change.key, change.new_value) == ("network.filter", False) else ""
        restarts = "; ".join(filter(None, (opens, rollout, workers.get(change.key))))
        effect = restarts or _describe_other(change, compared, facts)
        effects.append((change, effect or "changes no running process"))
    return effects


class _KeyIndex:
    """Finds the lists of changes that have a key, a part of it, or a key that contains it."""

    def __init__(self, lists: Iterable[Sequence[ConfigChange]]) -> None:
        self._by_key: defaultdict[str, set[int]] = defaultdict(set)
        self._by_parent: defaultdict[str, set[int]] = defaultdict(set)
        for position, changes in enumerate(lists):
            for change in changes:
                self._by_key[change.key].add(position)
                for parent in _list_parents(change.key):
                    self._by_parent[parent].add(position)

    def find(self, key: str) -> set[int]:
        """Return their positions."""
        return self._by_parent[key].union(*(self._by_key[each] for each in (*_list_parents(key), key)))


def _list_parents(key: str) -> list[str]:
    return [key[:at] for at, character in enumerate(key) if character == "."]


def _describe_rollout(target: str, compared: str, facts: Facts) -> str:
    plan = plan_rollout(target, facts)
    notes = [describe_outage(plan, facts)] if plan.has_outage else []
    old = facts.group_layouts.get(target)
    settings = describe_block_change(target, old, facts.revisions.current, facts)
    if settings and find_cache(facts.group_layouts) in plan.joined:
        notes.append(f"the change of {settings} empties the cache")
    if target == find_cache(facts.group_layouts):
        notes.append("the cache starts empty")
    if first_starts := _describe_first_starts(target, compared, facts):
        notes.append(first_starts)
    return f"{target} ({'; '.join(notes)})" if notes else target


def _describe_first_starts(name: str, compared: str, facts: Facts) -> str | None:
    """Name the nodes on which a target starts without a rollout."""
    revisions = facts.revisions
    if name not in revisions.targets or revisions.targets[name].state_place is not StatePlace.OWN_NODES:
        return None
    running = {*revisions.rendered[compared].list_nodes(name), *list_component_rollouts(name, facts)}
    nodes = [node for node in revisions.rendered[revisions.current].list_nodes(name) if node not in running]
    return f"starts now on {', '.join(nodes)}" if nodes else None


def describe_outage(plan: RolloutPlan, facts: Facts) -> str:
    revisions = facts.revisions
    if revisions.has_tier(plan.target, Tier.ROUTER) and not revisions.rendered[revisions.current].router.nodes:
        return "its address no longer responds"
    running = revisions.rendered.get(revisions.router_revision) if plan.target == ROUTER else None
    changes = running.changes.get(ROUTER, ()) if running and revisions.has_router_on_each_node else ()
    if any(change.key == "router.port" for change in changes):
        return "its port no longer responds"
    if running and changes_router_scheme(revisions.router_revision, facts):
        return "its clients must change between http and https"
    if plan.typical_s is None:
        return "no service until it has restarted"
    return f"about {format_time_span(max(1, plan.typical_s))} without service"


def _describe_new_group(name: str, facts: Facts) -> str | None:
    active = list_active_groups(facts)
    layout = facts.revisions.get_layout(facts.revisions.current, name)
    if is_stopped(name, facts):
        return f"stays stopped until: yrnode start {name}"
    if name in active or layout is None:
        return None
    for other in list_groups_on(layout.nodes, facts):
        if other in active and (overlap := layout.find_overlap(active[other])):
            return f"starts when {other} no longer uses {overlap}"
    return "starts now"


def _describe_workers(facts: Facts) -> dict[str, str]:
    """Describe by key the workers that join or leave the running cache if it changes."""
    cache = find_cache(facts.group_layouts)
    layouts = facts.group_layouts
    new = facts.revisions.get_layout(facts.revisions.current, cache)
    if new is None:
        return {}
    effects = {name: "joins the running cache" for name in new.node_set - layouts[cache].node_set}
    for name in layouts[cache].node_set - new.node_set:
        users = " and ".join(group for group in list_groups_on([name], facts) if group != cache)
        when = f"when {name} has left {users}" if users else "now"
        effects[name] = f"leaves the cache {when}: its blocks are lost, and requests can wait until the ring drops it"
    by_key = {f"nodes.{name}": f"the worker of {name} {effects[name]}" for name in sorted(effects)}
    return by_key | dict.fromkeys(("spares", "spares.nodes"), "; ".join(by_key.values()))


def _describe_etcd_nodes(compared: str, facts: Facts) -> str:
    rendered = facts.revisions.rendered
    effects = [
        etcd_nodes.describe_change(rendered[compared].etcd_nodes, rendered[facts.revisions.current].etcd_nodes)
    ]
    for status in list_target_statuses(facts):
        if any(change.key == "etcd.nodes" for change in status.changes):
            rollout = _describe_rollout(status.name, compared, facts)
            effects.append(f"the workers read them only at their start, and restart with a rollout of {rollout}")
    return "; ".join(filter(None, effects))


def _describe_other(change: ConfigChange, compared: str, facts: Facts) -> str | None:
    match change.key.split("."):
        case ["groups", name] if change.new_value is None:
            return f"runs until: yrnode stop {name}"
        case ["groups", name]:
            return _describe_new_group(name, facts)
        case ["services", key] | ["services", key, "nodes"]:
            return _describe_first_starts(name_service(key), compared, facts)
        case ["etcd", "nodes"]:
            return _describe_etcd_nodes(compared, facts)
        case ["router"] | ["router", "node" | "nodes"]:
            return _describe_first_starts(ROUTER, compared, facts)
        case ["router", "address"]:
            starts = _describe_first_starts(KEEPALIVED, compared, facts)
            return starts and f"{KEEPALIVED} {starts}"
        case ["checks", *_]:
            return "takes effect now; a stricter limit when the check has passed with it"
        case ["services", _, "needed_by"]:
            return "takes effect now; a service that has never been ready delays no restart"
        case ["deploy", *_]:
            return "takes effect with yrnode deploy"
        case ["spares", *_]:
            return "takes effect now"
    return _DECLARED_EFFECTS.get(change.effect)
