"""What `yrnode start` and `yrnode restart` mean for revisions. Only a start after a stop takes the current one."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.model.errors import RequestRejected
from yrnode.model.facts import Facts
from yrnode.model.layout import GroupLayout, find_cache
from yrnode.model.revision import RolloutRequest, name_revision
from yrnode.model.rollout_target import RolloutProgress
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.components.cached_blocks import has_other_format
from yrnode.policy.components.services import describe_unready_services
from yrnode.policy.revisions.changed_weights import list_weights_warnings
from yrnode.policy.revisions.group_revision import get_last_attempt
from yrnode.policy.revisions.joined_groups import describe_block_change, get_group_rollout, list_active_groups
from yrnode.policy.revisions.key_collisions import list_block_changes
from yrnode.policy.revisions.report import collect_revision_reports, list_mount_warnings, list_target_statuses


def create_start_rollout(name: str, facts: Facts) -> RolloutRequest | None:
    """Return the rollout that comes with the start of a stopped group, or None if it keeps its revision.

    Raises RequestRejected if groups that serve would have to restart too.
    """
    revisions = facts.revisions
    running = get_group_rollout(name, facts).revision
    layout = revisions.get_layout(revisions.current, name)
    if not is_stopped(name, facts) or layout is None or not running:
        return None
    active = list_active_groups(facts)
    # Another group may have taken its devices or its keys in the cache. It waits for those only with a request.
    is_taken = any(map(layout.find_overlap, active.values())) or has_other_format(name, running, facts)
    if not is_taken and not revisions.is_different(name, running, revisions.current):
        return None
    old = revisions.get_layout(running, name)
    settings = describe_block_change(name, old, revisions.current, facts)
    cache = find_cache(active)
    needs_empty_cache = cache and settings and not _was_emptied(old, layout, active.values())
    if needs_empty_cache and (others := [other for other, theirs in active.items() if theirs.block_format]):
        problem = f"the change of {settings} needs an empty cache, so {', '.join(others)} must restart too"
        raise RequestRejected(f"start {name}: {problem}; first run: yrnode rollout {name}")
    joined = (cache,) if needs_empty_cache else ()
    return RolloutRequest(revisions.current, get_last_attempt(name, facts) + 1, joined, is_start=True)


def _was_emptied(old: GroupLayout | None, new: GroupLayout, active: Collection[GroupLayout]) -> bool:
    """Whether another group of the same model has the new values already. No other blocks had its keys then.

    Other settings may differ, as the sizes of a prefill and a decode group do.
    """
    names = ("model", *list_block_changes(old, new))
    return any(
        all(theirs.block_format.get(name) == new.block_format.get(name) for name in names) for theirs in active
    )


def list_revision_notes(verb: str, targets: Collection[str], facts: Facts) -> list[str]:
    """Return what an operator should know about revisions and services before these targets start or restart."""
    notes = []
    current = name_revision(facts.revisions.current)
    for status in list_target_statuses(facts):
        if status.name not in targets or not status.is_pending or status.node not in ("", facts.node_name):
            continue
        running = name_revision(status.rollout.revision)
        if status.progress is RolloutProgress.REQUESTED or (verb == "start" and is_stopped(status.name, facts)):
            notes.append(f"{status.name} changes from {running} to {current}")
        else:
            notes.append(f"{status.name} keeps {running}; for {current}, run: yrnode rollout {status.name}")
    for name in sorted(targets):
        takes_current = verb == "start" and is_stopped(name, facts)
        if unready := ", ".join(describe_unready_services(name, facts, takes_current=takes_current)):
            notes.append(f"{name} cannot start yet: it will wait for {unready}")
        revision = facts.revisions.current if takes_current else get_group_rollout(name, facts).revision
        notes += list_weights_warnings(name, revision, facts)
    return notes + list_unapplied_notes(facts) + list_mount_warnings(facts)


def list_unapplied_notes(facts: Facts) -> list[str]:
    nodes = sorted(node for node, report in collect_revision_reports(facts).items() if report.has_unapplied_file)
    if not nodes:
        return []
    more = f" and {len(nodes) - 1} more" if len(nodes) > 1 else ""
    return [
        f"the cluster file on {nodes[0]}{more} has changes that were not applied; see there: yrnode apply --dry-run"
    ]
