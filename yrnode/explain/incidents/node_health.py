"""Add to the health of this node what is only shown: incidents of single components, and problems of the host."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.explain.incidents.lost_machines import find_witness
from yrnode.explain.incidents.start_advice import attach_history
from yrnode.explain.incidents.unreachable_ranks import list_lasting_failures
from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.facts import ComponentView
from yrnode.model.incident import ComponentIncident, NodeHealth, Problem
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, join_messages
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec
from yrnode.model.write_errors import is_failed_write
from yrnode.policy import published_health
from yrnode.policy.components import mounts
from yrnode.policy.published_health import create_problem, sort_problems
from yrnode.policy.ranks import collapses, wrong_answers
from yrnode.policy.revisions.changed_checks import get_limits

_ROOT_CAUSES = (
    Reason.DISK_FULL,
    Reason.MOUNT_UNRESPONSIVE,
    Reason.HOST_FAULT,
    Reason.NODE_CONFLICT,
    Reason.INTERNAL_ERROR,
)
"""The reasons that may explain the problems of the components, and so precede them."""


def add_details(health: NodeHealth, snapshot: Snapshot) -> NodeHealth:
    stored = list(_list_stored_problems(snapshot))
    problems = [problem for problem in stored if problem.cause.reason in _ROOT_CAUSES]
    own = (problem for problem in health.problems if not _waits_for_mount(problem.cause, snapshot))
    problems += [attach_history(_explain_collapse(problem, snapshot), snapshot) for problem in own]
    problems += _find_postponed_checks(snapshot)
    others = (problem for problem in stored if problem.cause.reason not in _ROOT_CAUSES)
    problems += [problem for problem in others if not _repeats_disk_problem(problem.cause, snapshot)]
    incidents = tuple(ComponentIncident(*item) for item in snapshot.component_incidents.items())
    is_witness = snapshot.lost_machines and find_witness(snapshot) == snapshot.node_name
    losses = tuple(snapshot.lost_machines.values()) if is_witness else ()
    unreachable = {*health.unreachable_replicas, *(failure.group for failure in list_lasting_failures(snapshot))}
    return replace(
        health,
        incidents=incidents,
        problems=sort_problems(problems),
        lost_machines=losses,
        unreachable_replicas=tuple(sorted(unreachable)),
    )


def _waits_for_mount(cause: Cause, snapshot: Snapshot) -> bool:
    """Whether a process survives SIGKILL while its mount does not answer, whose repair then ends it."""
    component = snapshot.components.get(cause.component)
    return (
        cause.variant is Variant.SURVIVOR and component is not None and bool(mounts.list_outages(component, snapshot))
    )


def _repeats_disk_problem(cause: Cause, snapshot: Snapshot) -> bool:
    """Whether a check has found only failed writes to reported directories, as in the rotation of logs."""
    failures = f"{cause.message} {cause.detail}".split("; ")
    return cause.reason is Reason.CHECK_WARNING and all(
        is_failed_write(each, snapshot.unwritable_directories) for each in failures
    )


def _explain_collapse(problem: Problem, snapshot: Snapshot) -> Problem:
    """Return the problem with the reason why the group does not restart. Other problems are returned unchanged.

    Only a group that has had its restart keeps the kind `model-collapsed`, whose advice says so.
    """
    rank = snapshot.components.get(problem.cause.component)
    if problem.cause.reason is not Reason.MODEL_COLLAPSED or rank is None or not wrong_answers.has_collapsed(rank):
        return problem
    reason = Reason.MODEL_COLLAPSED if wrong_answers.was_restart_useless(rank, snapshot) else Reason.WRONG_ANSWERS
    message = join_messages("; ", (problem.cause.message, collapses.describe_restart_obstacle(rank, snapshot)))
    return replace(problem, cause=replace(problem.cause, reason=reason, message=message))


def _list_stored_problems(snapshot: Snapshot) -> Iterator[Problem]:
    # The warning of a full disk is hidden instead of ended, because its end would be logged as a recovery.
    hidden = {str(use.key) for use in snapshot.disk_uses if use.instance in snapshot.unwritable_directories.values()}
    for stored in (found[key] for found in snapshot.problems.values() for key in found if key not in hidden):
        problem = create_problem(stored.cause, "", stored.since, snapshot, *stored.blocks)
        problem = replace(problem, is_expiring=stored.is_expiring)
        # A comparison of groups is not about the node that has made it.
        layout = None if stored.blocks else snapshot.group_layouts.get(stored.cause.component)
        yield replace(problem, cause=replace(problem.cause, node=layout.nodes[0])) if layout else problem


def build_health(snapshot: Snapshot) -> NodeHealth:
    return add_details(published_health.build_health(snapshot), snapshot)


def collect_health(snapshot: Snapshot) -> dict[str, NodeHealth]:
    """Return the present health of this node, and what each other one has published, unless that may be outdated."""
    nodes = snapshot.cluster.nodes if snapshot.cluster_synced else {}
    return {name: node.health for name, node in nodes.items()} | {snapshot.node_name: build_health(snapshot)}


def _is_held_back(check: CheckSpec, component: ComponentView) -> bool:
    """Whether the postponed settings of a check matter. The permission to restart matters only while it fails."""
    if check.postponed is None:
        return False
    is_failing = component.checks[check.name].consecutive_failures > 0
    return is_failing or replace(check.postponed, triggers_restart=False) != get_limits(check)


def _find_postponed_checks(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for the checks whose new settings are not active yet.

    There is one for each kind of component, because all ranks have the same settings.
    """
    kinds = set()
    current = snapshot.cluster.current_revision
    applied_at = min(snapshot.now, current.applied_at - snapshot.wall_offset_s) if current else 0.0
    for component in snapshot.components.values():
        names = ", ".join(check.name for check in component.spec.checks if _is_held_back(check, component))
        if names and component.state is ComponentState.READY and component.spec.kind not in kinds:
            kinds.add(component.spec.kind)
            since = max(component.since, applied_at)
            message = Message(
                "new settings of check {} are not active until it passes; the old limits apply",
                "{} 检查的新设置要在检查通过后才生效；目前沿用原有阈值",
                names,
            )
            yield create_problem(Cause(Reason.CHECK_POSTPONED, message), component.name, since, snapshot)
