"""Find why a component cannot start from the revision that is assigned to it."""

from __future__ import annotations

from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind
from yrnode.model.layout import ROUTER, find_cache
from yrnode.model.lifecycle import WITH_PROCESS, Tier
from yrnode.model.message import Message, add_remark
from yrnode.model.revision import get_number, name_revision
from yrnode.policy.components.cached_blocks import describe_start_blocker, has_missed_empty_cache


def find_revision_blocker(component: ComponentView, facts: Facts) -> str:
    """Return what the start needs, or an empty string."""
    revisions = facts.revisions
    target = component.spec.rollout_target
    revision = revisions.assigned.get(target)
    if revision is None:
        return ""
    if revisions.is_provisional and component.tier is not Tier.ETCD:
        return describe_first_revision(facts)
    name = name_revision(revision)
    group = facts.groups.get(target)
    if revision not in revisions.rendered or revisions.is_outdated(target):
        return add_remark(name, revisions.describe_unavailable(revision))
    rendered = revisions.rendered[revision]
    if rendered.error and rendered.targets[target].uses_scripts:
        return add_remark(name, rendered.error)
    if problem := _find_lacking_keys(target, facts):
        return add_remark(name, problem)
    if group is None or group.kind is GroupKind.CACHE:
        return ""
    state = group.record.rollout
    if state.follows_current and revision == revisions.current:
        check = revisions.check
        if problem := check.problem if check.revision == revision else Message("not checked yet", "尚未校验"):
            return add_remark(name, problem)
    is_new_reader = state.follows_current or has_missed_empty_cache(target, state, facts)
    if is_new_reader and (blocks := describe_start_blocker(target, revision, facts)):
        return blocks
    cache = find_cache(facts.group_layouts)
    if cache and not (cache in facts.groups and facts.groups[cache].members):
        return Message("a worker on this node", "本节点上的 worker")
    return _find_used_resource(group, facts)


def _find_lacking_keys(target: str, facts: Facts) -> str:
    """Describe the API keys that a group lacks here. A router starts if it has those of any of its groups."""
    revisions = facts.revisions
    groups = facts.router_layout.groups if target == ROUTER else (target,)
    rendered = {name: revisions.rendered.get(revisions.assigned.get(name, "")) for name in groups}
    problems = [each.lacking_keys.get(name, "") if each else "" for name, each in rendered.items()]
    return problems[0] if problems and all(problems) else ""


def describe_first_revision(facts: Facts) -> str:
    """Describe the missing first revision."""
    revisions = facts.revisions
    stored = facts.cluster.current_revision
    if stored is not None:
        return add_remark(name_revision(stored.id), revisions.describe_unavailable(stored.id))
    return Message(
        "the first revision (from {}, or from yrnode apply)",
        "首个修订版本（来自 {} 或 yrnode apply）",
        revisions.rendered[revisions.current].nodes[0],
    )


def _find_used_resource(group: GroupView, facts: Facts) -> str:
    """Describe a port or device that the group needs and another group has, or return an empty string.

    Groups of different revisions may have the same port or device. The one that had it first keeps it.
    """
    needed = _list_resources(group, facts)
    for other in facts.groups.values():
        if other is group or not (shared := needed & _list_resources(other, facts)):
            continue
        is_first = other.should_run and _get_seniority(other) < _get_seniority(group)
        if is_first or any(member.state in WITH_PROCESS for member in facts.list_members(other)):
            return Message(
                "{} (used by {} until it is stopped or rolled out)",
                "{}（被 {} 占用，直到其停止或上线）",
                min(shared),
                other.name,
            )
    return ""


def _list_resources(group: GroupView, facts: Facts) -> frozenset[str]:
    layout = facts.revisions.get_layout(facts.revisions.installed.get(group.name, ""), group.name)
    return layout.resources.get(facts.node_name, frozenset()) if layout else frozenset()


def _get_seniority(group: GroupView) -> tuple[bool, int, str]:
    state = group.record.rollout
    return state.follows_current or not state.revision, get_number(state.revision), group.name
