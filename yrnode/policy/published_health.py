"""Determine the health that this node publishes, as far as the routing and the rollouts of other nodes read it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from yrnode.model.cause import HOST_PROBLEMS, REJECTIONS, Cause, Reason
from yrnode.model.check_result import CheckName, CheckStatus
from yrnode.model.derived import derive_once
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.group import GroupKind
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import NodeFaults, NodeHealth, NodeTime, Problem, RankFault
from yrnode.model.layout import RELAY, ROUTER
from yrnode.model.lifecycle import PAST_STARTUP, RUNNING, ComponentState
from yrnode.model.message import Message
from yrnode.model.routing import RouterStatus
from yrnode.policy.cluster import images, operator_requests
from yrnode.policy.cluster.published_cause import prepare_cause
from yrnode.policy.components import coordinators, etcd_member, services
from yrnode.policy.components.component import describe_start_blockers, find_health_problem, is_dependency
from yrnode.policy.components.restart import is_host_faulty
from yrnode.policy.components.routers import list_parts
from yrnode.policy.components.start_blockers import find_revision_blocker
from yrnode.policy.ranks import cache_users, stuck_starts, wrong_answers
from yrnode.policy.ranks.engine_recovery import find_engine_fault
from yrnode.policy.ranks.excuses import is_explained_by_recovery
from yrnode.policy.ranks.failed_handoffs import find_failed_handoff
from yrnode.policy.ranks.shared_caches import find_sharing_ranks
from yrnode.policy.revisions.report import build_revision_report
from yrnode.policy.revisions.withdrawal import is_serving
from yrnode.policy.routing import escalation
from yrnode.policy.routing.backends import find_failed_replicas
from yrnode.policy.routing.route import find_route
from yrnode.policy.routing.stage_pairs import list_unpaired_groups

MAX_PUBLISHED_PROBLEMS = 5
BLOCKED_AFTER_S = 2.0
"""A clean-up usually takes less than a second."""
REVISION_BLOCKED_AFTER_S = 10.0
REPEATED_FAILURES = 3
FIRST_TEST_S = 10.0
"""A new router counts as starting until its first test has a result, but for this long at most."""
PERMANENT_REASONS = (*REJECTIONS, Reason.DATA_CORRUPTED)
_CHECKS_OF_OTHER_NODES: tuple[CheckName, ...] = ("peers", "coordinator")


@derive_once
def build_health(facts: Facts) -> NodeHealth:
    """Return the health that this node publishes.

    Each fault is also shown as a problem. Add a problem that must decide nothing in `node/reporting/detectors.py`.
    """
    by_component = find_component_faults(facts)
    of_groups = [*_find_mixed_images(facts), *_find_waiting_engines(facts)]
    of_service = list(_find_failed_service(facts))
    faults = NodeFaults(
        ranks=_list_rank_faults([*by_component.values(), *of_groups]),
        is_router_impaired=ROUTER in by_component or RELAY in by_component or _awaits_router_rollout(facts),
        is_service_failing=bool(of_service),
        is_host_faulty=is_host_faulty(facts),
    )
    routed = list_routed_groups(facts)
    return NodeHealth(
        faults=faults,
        problems=sort_problems([*by_component.values(), *of_groups, *of_service]),
        routed_groups=routed,
        revisions=build_revision_report(facts),
        deadly_requests=facts.poison_requests,
        rejecting_settings=facts.rejecting_settings,
        holds_router_address=facts.holds_router_address,
        shutting_down=facts.shutting_down,
        runs_rollout=facts.now < facts.runs_rollout_until,
        groups_without_breaker=cache_users.list_own_groups_without_breaker(facts),
        groups_sharing_cache=tuple(sorted(find_sharing_ranks(facts))),
        unreachable_replicas=_list_unreachable_replicas(set(routed or ()), facts),
    )


def _list_unreachable_replicas(routed: set[str], facts: Facts) -> tuple[str, ...]:
    return tuple(name for name in find_failed_replicas(facts) if routed and name not in routed)


def find_component_faults(facts: Facts) -> dict[str, Problem]:
    """Return for each component the most serious fault that its own state and checks show."""
    found = {}
    for name, component in facts.components.items():
        fault = (
            _find_component_problem(component, facts)
            or _find_wrong_answers(component, facts)
            or _find_failed_handoff(component, facts)
            or _find_warning(component, facts)
        )
        if fault:
            found[name] = fault
    for stuck in find_stuck_starts(facts).values():
        found.setdefault(stuck.cause.component, stuck)
    return found


def _list_rank_faults(found: Iterable[Problem]) -> tuple[RankFault, ...]:
    """Return one fault for each group and reason, so that the node's key does not grow with its ranks."""
    equal = group_pairs(((each.interrupts, each.cause.reason), each.cause) for each in found if each.interrupts)
    return tuple(RankFault(group, replace(causes[0], detail="")) for (group, _), causes in equal.items())


def _awaits_router_rollout(facts: Facts) -> bool:
    """Whether the router cannot use a group until the rollout has reached further steps."""
    return facts.has_outdated_router or (ROUTER in facts.components and bool(list_unpaired_groups(facts)))


def sort_problems(problems: list[Problem]) -> tuple[Problem, ...]:
    """Put the most serious problems first, because only the first ones are published."""
    return tuple(sorted(problems, key=lambda problem: (not problem.interrupts, not problem.blocks)))


def limit_problems(problems: tuple[Problem, ...], node: str) -> tuple[Problem, ...]:
    """Return those to publish, and the count of the others."""
    further = problems[MAX_PUBLISHED_PROBLEMS:]
    # Without these, other nodes would announce a restart.
    withheld = [problem for problem in further if problem.cause.reason is Reason.RESTART_WITHHELD]
    if not (omitted := [problem for problem in further if problem not in withheld]):
        return problems
    cause = Cause(
        Reason.DEGRADED,
        Message(
            "further problems, which yrnode status shows there: {}",
            "另有 {} 个问题，请在该节点上用 yrnode status 查看",
            len(omitted),
        ),
        node=node,
    )
    return *problems[:MAX_PUBLISHED_PROBLEMS], *withheld, Problem(cause, omitted[0].since)


def get_outline(health: NodeHealth) -> object:
    """Return all but the texts of the problems and faults, which may change with every check."""
    problems = [(p.cause.reason, p.cause.component, p.blocks, p.interrupts) for p in health.problems]
    faults = health.faults or NodeFaults()
    ranks = [(fault.group, fault.cause.reason) for fault in faults.ranks]
    return replace(health, problems=(), faults=replace(faults, ranks=())), problems, ranks


def may_wait_for_next_write(published: NodeHealth, health: NodeHealth) -> bool:
    """Whether the only change is a new revision without findings. The node reports that in a key that is not
    watched: otherwise each node would read an update from every other one after an `apply`."""
    old = published.revisions
    new = health.revisions
    if not old.current or (old.check != new.check and (old.check.has_findings or new.check.has_findings)):
        return False
    return replace(health, revisions=replace(new, current=old.current, check=old.check)) == published


def explain_giving_up(cause: Cause) -> Cause:
    """Return the cause of a failed component or group, with a kind whose advice is not to wait."""
    return cause if cause.reason in PERMANENT_REASONS else replace(cause, reason=Reason.RESTART_LIMIT)


def create_problem(cause: Cause, component: str, since: float, facts: Facts, *blocks: str) -> Problem:
    return Problem(prepare_cause(cause, component, facts), facts.to_node_time(since), blocks)


def list_blocked_names(*components: ComponentView) -> list[str]:
    names = (name for c in components for name in (c.restart_unit, c.spec.cache_group) if name)
    return list(dict.fromkeys(names))


def _find_component_problem(component: ComponentView, facts: Facts) -> Problem | None:
    if blocker := _find_blocker(component, facts):
        is_needed = not etcd_member.has_working_replicas(component, facts)
        is_needed = is_needed and not facts.router_layout.can_start_without(component.spec.group)
        higher = facts.list_higher_components(component.tier) if is_needed else ()
        targets = list_blocked_names(component, *(other for other in higher if is_dependency(component, other)))
        targets += services.list_dependent_groups(component.name, facts)
        return create_problem(blocker, component.name, component.since, facts, *targets)
    is_unhealthy = component.state is ComponentState.UNHEALTHY
    cause = (find_health_problem(component, facts) or component.cause) if is_unhealthy else None
    if component.exit_cause and component.state in RUNNING:
        cause = component.exit_cause if operator_requests.is_component_paused(component, facts) else cause
    if cause is None:
        return None
    problem = create_problem(cause, component.name, component.exited_at or component.since, facts)
    return replace(problem, interrupts=component.spec.group or "")


def _find_blocker(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the component does not become ready by itself."""
    state = component.state
    cause = component.cause
    if cause is not None and facts.now - component.since >= BLOCKED_AFTER_S:
        is_cleaning = state is ComponentState.CLEANING and not component.cleanup_done
        if is_cleaning and cause.reason in (*HOST_PROBLEMS, Reason.ETCD_MEMBERSHIP, Reason.NO_COORDINATOR):
            return cause
        if state is ComponentState.STOPPING and cause.reason is Reason.LEFTOVERS:
            return cause
    if state is ComponentState.CLEANING and (mismatch := coordinators.find_other_release(component, facts)):
        return mismatch
    if component.spec.group and (missed_image := images.find_missed_image(facts)):
        return missed_image
    is_waiting = state is ComponentState.STOPPED and facts.now - component.since >= REVISION_BLOCKED_AFTER_S
    blocker = find_revision_blocker(component, facts) if is_waiting else ""
    if blocker and blocker in describe_start_blockers(component, facts):
        return Cause(Reason.REVISION_BLOCKED, Message("waits for {}", "正在等待：{}", blocker))
    if component.spec.group is not None or state in PAST_STARTUP:
        return None
    if (request := component.stop_request) is not None and request.reason is Reason.OPERATOR:
        return Cause(Reason.OPERATOR, Message("stopped by an operator", "已被手动停止"), request.message)
    if state is ComponentState.FAILED and cause is not None and cause.reason is not Reason.GROUP:
        return explain_giving_up(cause)
    if component.failure_count >= REPEATED_FAILURES and (last := component.last_failure) and component.last_fault:
        message = Message(
            "{} consecutive failures; the last one: {}",
            "已连续失败 {} 次；最近一次：{}",
            component.failure_count,
            last.cause.describe(component.name),
        )
        return Cause(Reason.REPEATED_FAILURES, message, last.cause.detail)
    return None


def _find_mixed_images(facts: Facts) -> Iterator[Problem]:
    """Yield a problem for each group that is held because its nodes run different images.

    It is an unplanned outage from the end of this node's stop.
    """
    if not facts.revisions.own_image or not facts.cluster_synced or images.find_missed_image(facts):
        return
    for name, group in facts.groups.items():
        ranks = facts.list_members(group) if group.kind is GroupKind.SERVING and group.should_run else []
        is_waiting = ranks and not any(rank.state in RUNNING for rank in ranks)
        if is_waiting and not group.record.recovery.losses and (cause := images.find_mixed_images(name, facts)):
            since = ranks[0].since
            if request := facts.operator_requests.get(facts.node_name):
                since = max(since, facts.to_monotonic(NodeTime(request.requested_by, request.requested_at)))
            yield replace(create_problem(cause, ranks[0].name, since, facts, name), interrupts=name)


def _find_wrong_answers(rank: ComponentView, facts: Facts) -> Problem | None:
    cause = wrong_answers.find_wrong_answers(rank) if rank.state is ComponentState.READY else None
    if cause is None:
        return None
    problem = create_problem(cause, rank.name, rank.checks[wrong_answers.ANSWERS_CHECK].failing_since, facts)
    return replace(problem, interrupts=rank.restart_unit) if wrong_answers.has_collapsed(rank) else problem


def _find_failed_handoff(rank: ComponentView, facts: Facts) -> Problem | None:
    """Return a problem if the rank fails the handoff that the relay needs.

    Behind a proxy the rank serves without the handoff, so its failing check is only a warning.
    """
    cause = find_failed_handoff(rank) if rank.state is ComponentState.READY else None
    if cause is None or not facts.router_layout.hands_off:
        return None
    return replace(create_problem(cause, rank.name, rank.since, facts), interrupts=rank.restart_unit)


def _find_warning(component: ComponentView, facts: Facts) -> Problem | None:
    """Return the check that has failed for longest. Later ones usually follow from it."""
    checks = component.checks.items() if component.state is ComponentState.READY else ()
    failing = [
        (h.failing_since, name) for name, h in checks if h.failing and h.last_result.status is CheckStatus.FAIL
    ]
    failing = [(since, name) for since, name in failing if not is_explained_by_recovery(name, component, facts)]
    if not failing:
        return None
    since, name = min(failing)
    if name == escalation.COMPLETION_CHECK and not escalation.is_refuted(facts):
        return None
    detail = component.checks[name].last_result.detail
    cause = Cause(
        Reason.CHECK_WARNING,
        Message("check {} fails", "{} 检查失败", name),
        detail,
        is_symptom=name in _CHECKS_OF_OTHER_NODES,
    )
    return create_problem(cause, component.name, since, facts)


def find_stuck_starts(facts: Facts) -> dict[str, Problem]:
    """Return the stuck starts, by group or single component.

    A group has at most one, because its ranks wait for each other.
    """
    found: dict[str, Problem] = {}
    for component in facts.components.values():
        gate = stuck_starts.find_failing_gate(component, facts.now)
        # A router may fail its check until the ranks of other nodes have started.
        if gate and (component.name != ROUTER or all(is_serving(n, facts) for n in facts.router_layout.groups)):
            cause = stuck_starts.explain_failing_gate(component, gate)
            problem = create_problem(cause, component.name, component.checks[gate].failing_since, facts)
            found.setdefault(component.restart_unit, problem)
    return found


def _find_waiting_engines(facts: Facts) -> Iterator[Problem]:
    """Yield a problem for each engine fault whose recovery is postponed.

    An engine that waits for an instruction passes its health check. Its recovery may be postponed.
    """
    for group in facts.groups.values():
        fault = None if group.record.recovery.is_active else find_engine_fault(group, facts)
        is_postponed = not facts.cluster_synced or facts.write_rejection is not None
        if fault is not None and (is_postponed or operator_requests.is_paused(group.name, facts)):
            since = facts.engine_polls[group.name].changed_at
            yield replace(create_problem(fault, fault.component, since, facts), interrupts=group.name)


def _find_failed_service(facts: Facts) -> Iterator[Problem]:
    """Yield a problem while requests through the router fail, or an escalation for that is under way.

    It names no culprit. While a group is not ready, that explains the failure, unless the escalation restarts it.
    """
    state = facts.escalation
    is_down = _is_service_down(facts)
    if is_down or (state.steps and ROUTER in facts.components):
        since = NodeTime(facts.node_name, state.failing_since)
        groups = facts.router_layout.groups if is_down else ()
        yield Problem(escalation.describe_failure(facts), since, (ROUTER, *groups))


def _is_service_down(facts: Facts) -> bool:
    """Whether the router has enough groups, but its test has not passed since it failed."""
    return bool(facts.escalation.failing_since) and find_route(facts) is not None


def list_routed_groups(facts: Facts) -> tuple[str, ...] | None:
    """Return the groups to which this node's router passes requests: see `NodeHealth.routed_groups`."""
    if ROUTER not in facts.components:
        return None
    if not has_router_started(facts):
        return ()
    return None if facts.router is None else _list_served_groups(facts.router, facts)


def has_router_started(facts: Facts) -> bool:
    """Whether this node has a router that would pass requests to its groups."""
    router = facts.components.get(ROUTER)
    if router is None or any(p.state is not ComponentState.READY or p.exit_cause for p in list_parts(facts)):
        return False
    return not (_is_service_down(facts) or _awaits_first_test(router, facts))


def _awaits_first_test(router: ComponentView, facts: Facts) -> bool:
    """Whether the router has just become ready, and its first test is pending.

    A fault right after the first SERVING starts an escalation only if the test has passed by then.
    """
    history = router.checks.get(escalation.COMPLETION_CHECK)
    if history is None or history.passed or history.consecutive_failures or facts.escalation.passed_with:
        return False
    return facts.now - (router.ready_at or 0.0) < FIRST_TEST_S


def _list_served_groups(status: RouterStatus, facts: Facts) -> tuple[str, ...]:
    served = {backend.backend.group for backend in status.backends.values() if backend.serving}
    served.difference_update(list_unpaired_groups(facts))
    # The backends of a custom router are not known.
    return tuple(group for group in facts.router_layout.groups if group in served or not status.backends)
