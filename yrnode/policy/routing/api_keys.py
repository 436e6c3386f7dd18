"""Decide which groups' API keys are valid. A group that stays down must not keep a replaced key working."""

from __future__ import annotations

from yrnode.model.facts import Facts
from yrnode.model.group import GroupState, Phase
from yrnode.model.revision import get_number
from yrnode.policy.cluster.fences import list_fenced_members
from yrnode.policy.cluster.operator_requests import get_group_record


def choose_key_sources(facts: Facts) -> dict[str, str]:
    """Choose for each replica that stays down the replica whose keys count instead of its own.

    That is one which runs, or else the one with the latest revision.
    """
    assigned = facts.revisions.assigned
    sources: dict[str, str] = {}
    for replicas in facts.router_layout.replica_sets:
        down = {name for name in replicas if _stays_down(name, facts)}
        running = [name for name in replicas if name not in down]
        latest = max(running or replicas, key=lambda name: get_number(assigned.get(name, "")))
        sources |= dict.fromkeys(down - {latest}, latest)
    return sources


def has_retired_keys(name: str, facts: Facts) -> bool:
    """Whether only the current revision's keys open this group, although it has not had its rollout."""
    if list_fenced_members(name, facts):
        # A fenced node rejoins with the current revision.
        return True
    revisions = facts.revisions
    next_keys = _get_keys(name, revisions.current, facts)
    groups = facts.router_layout.groups
    sharing = {each for each in groups if _get_keys(each, revisions.current, facts) == next_keys}
    behind = {each for each in sharing if _get_keys(each, revisions.assigned.get(each, ""), facts) != next_keys}
    # Until the first rollout, clients may have only the old key.
    has_begun = behind != sharing
    return has_begun and name in behind and all(_stays_down(each, facts) for each in behind)


def find_outdated_keys(facts: Facts) -> dict[str, tuple[str, ...]]:
    """Return the keys of each group that still admits requests which the current revision rejects.

    Only a node with a relay knows the keys. A group without any admits every request.
    """
    revisions = facts.revisions
    current = revisions.rendered.get(revisions.current)
    if current is None or not any(current.api_keys.values()):
        return {}
    sources = choose_key_sources(facts)
    outdated = {}
    for name in facts.router_layout.groups:
        keys = _get_keys(name, revisions.assigned.get(name, ""), facts)
        next_keys = current.api_keys.get(name)
        if keys is None or not next_keys or name in sources or has_retired_keys(name, facts):
            continue
        if not keys or not set(keys) <= set(next_keys):
            outdated[name] = keys
    return outdated


def _get_keys(name: str, revision: str, facts: Facts) -> tuple[str, ...] | None:
    rendered = facts.revisions.rendered.get(revision)
    return rendered.api_keys.get(name) if rendered else None


def _stays_down(name: str, facts: Facts) -> bool:
    """Whether the group is down, and will not return by itself.

    A group that only restarts keeps its key, and ranks may serve while their daemon is absent.
    """
    if list_fenced_members(name, facts):
        return True
    record = get_group_record(name, facts)
    if record is None or record.state is GroupState.RUNNING:
        return False
    is_stopped = any(report.phase is Phase.STOPPED for report in facts.cluster.phase_reports(name).values())
    lacks_node = any(node not in facts.cluster.nodes for node in record.nodes)
    return record.state is GroupState.FAILED or is_stopped or lacks_node
