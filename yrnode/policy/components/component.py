"""Decide when one component starts, stops, restarts or changes its state.

A component outside of a group follows its own restart policy. A rank follows its group: it stops and starts when the
group record says so. Only a process that has exited is always stopped and cleaned up at once.
"""

from __future__ import annotations

from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind, GroupState
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import RUNNING, WITH_PROCESS, ComponentOperation, ComponentState, Tier
from yrnode.model.message import Message, add_remark
from yrnode.model.revision import name_revision
from yrnode.model.terms import name_state
from yrnode.model.text import join_names
from yrnode.policy.cluster import fences, images, operator_requests, replacements
from yrnode.policy.components import (
    cache,
    coordinators,
    escalation_steps,
    etcd_member,
    etcd_nodes,
    mounts,
    restart,
    routers,
    services,
    start_limit,
    successors,
)
from yrnode.policy.components.hang import find_hang
from yrnode.policy.components.start_blockers import find_revision_blocker
from yrnode.policy.ranks import collapses, delivery, wrong_answers
from yrnode.policy.ranks.error_causes import classify_rank_error

PROCESSES_CHECK: CheckName = "processes"
COORDINATOR_CHECK: CheckName = "coordinator"
ETCD_STABLE_S = 30.0
"""A worker restarts because of a failing check only after etcd has been available for this long."""
NETWORK_STABLE_S = 60.0
"""The same after another node did not answer: a part of every worker's keys belongs to that node."""
ETCD_AFTERMATH_S = 120.0
"""Workers may fail for this long after a failure of etcd."""
ROUTER_ETCD_WAIT_S = 10.0
"""The first start of a router waits this long for etcd, because its saved backends may be outdated."""


def decide_action(component: ComponentView, facts: Facts) -> ComponentAction | None:
    """Return the next operation for the component, or None if there is nothing to do."""
    state = component.state
    if not should_run(component, facts) and state is not ComponentState.STOPPING:
        if state is ComponentState.STOPPED or (state in RUNNING and not may_stop(component, facts)):
            return None
        return ComponentAction(ComponentOperation.STOP, component.name, _get_stop_cause(component, facts))
    if successors.restarts_by_successor(component, facts):
        return successors.decide_start(component, facts) or _decide_by_health(component, facts)
    if _must_stop_for_revision(component, facts):
        revision = name_revision(facts.revisions.assigned.get(component.spec.rollout_target, ""))
        cause = Cause(Reason.OPERATOR, Message("restarts with {}", "以{} 重启", revision))
        # A relay that stops needs its router for its last requests.
        waits = component.tier is Tier.ROUTER and state in RUNNING and not may_stop(component, facts)
        return None if waits else ComponentAction(ComponentOperation.STOP, component.name, cause)
    match state:
        case ComponentState.STOPPED | ComponentState.BACKOFF:
            return _decide_when_stopped(component, facts)
        case ComponentState.CLEANING:
            return _decide_when_clean(component, facts)
        case ComponentState.STOPPING:
            return _decide_after_stop(component, facts) if component.fully_stopped else None
        case ComponentState.FAILED:
            return _decide_after_failure(component, facts)
    return _decide_when_running(component, facts)


def _must_stop_for_revision(component: ComponentView, facts: Facts) -> bool:
    """Whether the component must stop to get another revision.

    A running member of a group is stopped by the group's record instead.
    """
    target = component.spec.rollout_target
    group = _get_group(component, facts)
    # After etcd has lost data, other nodes may have started a generation with the same number.
    is_replaced = group is not None and facts.node_name not in group.record.nodes and not group.must_stop(component)
    stops_alone = component.state in RUNNING and (
        target == component.name or component.tier is Tier.RELAY or is_replaced
    )
    return (stops_alone or component.state is ComponentState.CLEANING) and successors.must_replace(component, facts)


def should_run(component: ComponentView, facts: Facts) -> bool:
    """Whether the component, or the group that it belongs to, should run."""
    if replacements.find_own_replacement(facts) is not None:
        return False
    group = _get_group(component, facts)
    if group is None:
        has_left = _has_left_cache(component, facts) or etcd_nodes.has_left(component, facts)
        has_left = has_left or coordinators.is_unused(component, facts)
        return component.should_run and not has_left and not routers.find_stop_with_node(component, facts)
    return group.should_run and not get_loss(component, facts)


def _has_left_cache(component: ComponentView, facts: Facts) -> bool:
    layout = facts.group_layouts.get(component.spec.cache_group or "")
    return layout is not None and facts.node_name not in layout.node_set


def get_loss(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the rank's group continues without it, if it does."""
    group = _get_group(component, facts)
    return group.record.recovery.lost_ranks.get(component.name) if group and group.record.recovery.losses else None


def get_member_cause(component: ComponentView, group: GroupView, facts: Facts) -> Cause:
    """Return the cause of the group record as it applies to one member.

    Only the component that caused a restart has the failure itself as its cause. The others restart because of their
    group. So do all workers of a cache group: its restart does not count as a failure of one worker.
    """
    cause = group.record.cause
    is_here = cause.component == component.name and cause.node in ("", facts.node_name)
    if (is_here and group.kind is GroupKind.SERVING) or cause.reason is Reason.COUPLED:
        return cause
    incident = Message(" ({})", "（{}）", group.record.incident.name) if group.record.incident else ""
    return (
        Cause(Reason.GROUP, Message("group restart{}", "整组重启{}", incident))
        if cause.culprit or cause.is_failure
        else cause
    )


def is_dependency(lower: ComponentView, component: ComponentView) -> bool:
    """Whether the component waits for this one of a lower tier."""
    return component.spec.starts_after(lower.spec) and lower.tier not in component.spec.starts_without


def _is_usable(dependency: ComponentView) -> bool:
    """Whether it is ready. A collapsed rank may stay in the router, so it does not keep that from starting."""
    is_collapsed = dependency.state is ComponentState.UNHEALTHY and wrong_answers.has_collapsed(dependency)
    return dependency.state is ComponentState.READY or is_collapsed


def find_unready_dependencies(component: ComponentView, facts: Facts) -> list[str]:
    """Return what must be ready before the component may start, but is not. Example: `worker (starting)`."""
    skips_etcd = _starts_during_etcd_outage(component, facts)
    needs_etcd = component.spec.needs_etcd and not skips_etcd
    unready = [
        add_remark(other.name, name_state(other.state))
        for other in facts.list_lower_components(component.tier)
        if (not _is_usable(other) or other.restart_request is not None)
        and is_dependency(other, component)
        and not (skips_etcd and other.tier is Tier.ETCD)
        and not etcd_member.has_working_replicas(other, facts)
        and not facts.router_layout.can_start_without(other.spec.group)
        and not get_loss(other, facts)
    ]
    unready += services.describe_unready_services(component.spec.group, facts)
    if not facts.may_use_address:
        unready.append(Message("the check of this node's address", "本节点的地址检查"))
    elif needs_etcd and not facts.etcd_available:
        unready.append(Message("etcd (unavailable)", "etcd（不可用）"))
    elif component.spec.keeps_state_in_etcd and facts.write_rejection is not None:
        unready.append(Message("etcd (rejects writes)", "etcd（拒绝写入）"))
    elif needs_etcd and not facts.holds_name:
        unready.append(Message("the registration of this node's name", "本节点名称的注册"))
    elif component.spec.group and images.holds_start(component.spec.group, facts):
        unready.append(Message("another image", "更换镜像"))
    elif component.spec.group and fences.is_returning(facts):
        unready.append(Message("the end of this node's fence", "解除本节点的隔离"))
    elif blocker := find_revision_blocker(component, facts):
        unready.append(blocker)
    return unready + [str(outage) for outage in mounts.list_outages(component, facts)]


def _starts_during_etcd_outage(component: ComponentView, facts: Facts) -> bool:
    if component.tier is not Tier.ROUTER or facts.etcd_available:
        return False
    return component.generation > 0 or facts.now - facts.etcd_status_since >= ROUTER_ETCD_WAIT_S


def describe_start_blockers(component: ComponentView, facts: Facts) -> list[str]:
    """Return the dependencies that a component waits for before it can start, or complete its start or stop."""
    if component.state in (ComponentState.STARTING, ComponentState.STOPPING):
        return [str(outage) for outage in mounts.list_outages(component, facts)]
    waits = component.state in (ComponentState.STOPPED, ComponentState.BACKOFF, ComponentState.CLEANING)
    if not waits or not should_run(component, facts):
        return []
    return find_unready_dependencies(component, facts) + services.list_unready_parts(component, facts)


def find_failure(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the running instance must be replaced, if it must."""
    cause = component.exit_cause or etcd_member.find_membership_failure(component)
    if cause is not None:
        return cause
    if facts.settings.only_exits:
        return _find_lost_process(component, facts)
    return _find_malfunction(component, facts)


def find_withheld_failure(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the running instance would be replaced, if only `restarts.only_exits` prevents that."""
    if not facts.settings.only_exits or component.state not in RUNNING or find_failure(component, facts):
        return None
    return _find_malfunction(component, facts)


def _find_lost_process(rank: ComponentView, facts: Facts) -> Cause | None:
    if mounts.find_blocking_mount(rank, facts) is not None:
        return None
    if rank.state is ComponentState.STARTING:
        return None if _is_start_complete(rank) else delivery.find_exit_in_start(rank, facts)
    has_lost_process = rank.has_failed(PROCESSES_CHECK) and rank.may_restart_for(PROCESSES_CHECK)
    return _explain_failed_check(rank, PROCESSES_CHECK) if has_lost_process else None


def _find_malfunction(component: ComponentView, facts: Facts) -> Cause | None:
    """Return what justifies a restart although the main process runs."""
    if mounts.find_blocking_mount(component, facts) is not None:
        return None
    if component.state is ComponentState.STARTING:
        # Checks that pass at the last moment count.
        if _is_start_complete(component):
            return None
        if start_limit.is_overdue(component, facts):
            return start_limit.explain_timeout(component, facts)
        return delivery.find_start_failure(component, facts) if component.tier is Tier.ENGINE else None
    cause = find_health_problem(component, facts) or escalation_steps.find_component_restart(component, facts)
    return cause if cause is not None and cause.is_failure and _may_restart(component, cause, facts) else None


def find_health_problem(component: ComponentView, facts: Facts) -> Cause | None:
    """Return what is wrong with a component that was ready, even if it may not be restarted for that now."""
    if component.exit_cause is not None:
        return component.exit_cause
    cause = find_hang(component) or _find_failed_check(component)
    if cause is None and component.tier is Tier.ENGINE:
        cause = delivery.find_fault(component, facts) or wrong_answers.find_collapse(component)
    return cause and (mounts.find_blocking_mount(component, facts) or cause)


def _find_failed_check(component: ComponentView) -> Cause | None:
    for check in component.spec.checks:
        history = component.checks[check.name]
        restarts_alone = check.triggers_restart and not check.needs_corroboration
        if restarts_alone and check.runs_when_ready and history.failing:
            return _explain_failed_check(component, check.name)
    return None


def _explain_failed_check(component: ComponentView, check: str) -> Cause:
    detail = component.checks[check].last_result.detail
    if check == PROCESSES_CHECK:
        return classify_rank_error(
            Cause(
                Reason.EXITED, Message("lost a process of its engine", "丢失了一个引擎进程"), detail, component.name
            )
        )
    return Cause(Reason.CHECK_FAILED, Message("failed check {}", "未通过 {} 检查", check), detail, component.name)


def _is_start_complete(component: ComponentView) -> bool:
    return not component.missing_gates and component.pid is not None and component.exit_cause is None


def _may_restart(component: ComponentView, cause: Cause, facts: Facts) -> bool:
    """Whether a restart can help.

    A worker cannot start without etcd or its coordinators, and a failing worker is better than none.
    """
    if cause.reason is Reason.MODEL_COLLAPSED:
        return not collapses.describe_restart_obstacle(component, facts)
    if not component.spec.keeps_state_in_etcd and not component.spec.uses_coordinator:
        return True
    if not facts.etcd_available or facts.write_rejection is not None or component.fails_now(COORDINATOR_CHECK):
        return False
    if cause.reason is Reason.CHECK_FAILED and _may_recover_by_itself(facts):
        return False
    return all(
        other.state is ComponentState.READY or etcd_member.has_working_replicas(other, facts)
        for other in facts.components.values()
        if other.tier is Tier.ETCD
    )


def _may_recover_by_itself(facts: Facts) -> bool:
    """Whether etcd or the network has just failed. A healthy worker serves no keys for some time after that."""
    failed_at = facts.network_failed_at
    is_network_unstable = failed_at is not None and facts.now - failed_at < NETWORK_STABLE_S
    return is_network_unstable or facts.now - facts.etcd_status_since < ETCD_STABLE_S


def may_stop(component: ComponentView, facts: Facts) -> bool:
    """Whether all components that depend on this one have stopped, if they should. Applies to requested stops."""
    if component.tier is Tier.ENGINE and routers.has_relay(facts) and not facts.shutting_down:
        # A relay that finishes its requests moves those of a rank that stops.
        return True
    higher = (c for c in facts.list_higher_components(component.tier) if not mounts.is_stop_blocked(c, facts))
    return not any(other.state in WITH_PROCESS and _is_about_to_stop(other, facts) for other in higher)


def _is_about_to_stop(component: ComponentView, facts: Facts) -> bool:
    group = _get_group(component, facts)
    if component.restart_request is not None or (group is not None and group.restart_request is not None):
        return True
    is_stopping = component.state is ComponentState.STOPPING or not should_run(component, facts)
    is_stopping |= component.tier is Tier.RELAY and (
        facts.has_overlapping_relays or successors.must_replace(component, facts)
    )
    return is_stopping or (group is not None and group.record.state is not GroupState.RUNNING)


def _decide_when_running(component: ComponentView, facts: Facts) -> ComponentAction | None:
    request = component.restart_request
    # Unfinished requests may need the router and the worker.
    if request is not None and not operator_requests.find_draining_groups(facts):
        stop = ComponentAction(ComponentOperation.STOP, component.name, request)
        return stop if may_stop(component, facts) else None
    group = _get_group(component, facts) or facts.groups.get(component.spec.cache_group or "")
    if group is not None and group.must_stop(component):
        return ComponentAction(ComponentOperation.STOP, component.name, get_member_cause(component, group, facts))
    return _decide_by_health(component, facts)


def _decide_by_health(component: ComponentView, facts: Facts) -> ComponentAction | None:
    if not operator_requests.is_component_paused(component, facts):
        # All failures of a rank but an exit are handled by its group.
        cause = component.exit_cause if component.spec.group else find_failure(component, facts)
        if cause is not None:
            return ComponentAction(ComponentOperation.STOP, component.name, cause)
    return _update_health(component, facts)


def _update_health(component: ComponentView, facts: Facts) -> ComponentAction | None:
    if component.state is ComponentState.STARTING:
        if not _is_start_complete(component):
            return None
        checks = join_names(check.name for check in component.spec.gates)
        cause = Cause(Reason.READY, Message("passed checks {}", "已通过检查 {}", checks))
        return ComponentAction(ComponentOperation.MARK_READY, component.name, cause)
    problem = find_health_problem(component, facts)
    if problem is not None and component.state is ComponentState.READY:
        return ComponentAction(ComponentOperation.MARK_UNHEALTHY, component.name, problem)
    if problem is None and component.state is ComponentState.UNHEALTHY:
        cause = Cause(Reason.RECOVERED, Message("all checks pass", "所有检查均已通过"))
        return ComponentAction(ComponentOperation.MARK_RECOVERED, component.name, cause)
    return None


def _decide_when_stopped(component: ComponentView, facts: Facts) -> ComponentAction | None:
    in_backoff = component.state is ComponentState.BACKOFF and facts.now < (component.deadline or 0.0)
    in_backoff = in_backoff and not restart.is_host_repaired(component.since, facts)
    # A pause does not interrupt the first start, or a restart that an operator has requested.
    is_automatic = component.stop_cause is not None and component.stop_cause.reason is not Reason.OPERATOR
    is_paused = is_automatic and operator_requests.is_component_paused(component, facts)
    is_delayed = component.restart_request is None and (in_backoff or is_paused)
    if is_delayed or find_unready_dependencies(component, facts):
        return None
    group = _get_group(component, facts)
    if group is None:
        cause = (
            component.restart_request
            or component.stop_cause
            or Cause(Reason.START, Message("first start", "首次启动"))
        )
        return ComponentAction(ComponentOperation.CLEAN, component.name, cause)
    if group.record.state is GroupState.FAILED:
        return _fail_with_group(component, group, facts)
    # If yrnode was restarted just before it started the member, the start continues. If the member was already
    # started and does not run, it has failed, and its group restarts.
    was_started = group.started_generation == group.record.generation
    if group.record.state is GroupState.RUNNING and (was_started or not may_start(component, group, facts)):
        return None
    return ComponentAction(ComponentOperation.CLEAN, component.name, _get_start_cause(component, group, facts))


def _decide_when_clean(component: ComponentView, facts: Facts) -> ComponentAction | None:
    own_group = _get_group(component, facts)
    cache_group = facts.groups.get(component.spec.cache_group or "")
    if own_group is None and component.cleanup_blocker is not None:
        return ComponentAction(ComponentOperation.FAIL, component.name, component.cleanup_blocker)
    group = own_group or (cache_group if component.cleanup_done else None)
    if group is not None and group.record.state is GroupState.FAILED:
        return _fail_with_group(component, group, facts)
    is_allowed = own_group is None or may_start(component, own_group, facts)
    is_allowed = is_allowed and (cache_group is None or cache.may_start_worker(component, cache_group, facts))
    is_allowed = is_allowed and not services.list_unready_parts(component, facts)
    # A dependency may have failed during the cleanup.
    if not component.cleanup_done or not is_allowed or find_unready_dependencies(component, facts):
        return None
    cause = component.cause or Cause(Reason.START, Message("first start", "首次启动"))
    cause = cause if own_group is None else _get_start_cause(component, own_group, facts)
    return ComponentAction(ComponentOperation.START, component.name, cause)


def may_start(component: ComponentView, group: GroupView, facts: Facts) -> bool:
    """Whether a rank may start: once in each generation, and only on a node that belongs to it and was clean for
    it."""
    record = group.record
    is_clean_node = facts.node_name in record.nodes and group.clean_generation == record.generation
    is_due = record.state is GroupState.RUNNING and is_clean_node and component.generation < record.generation
    return is_due and replacements.find_restart_cause(group, facts) is None


def _decide_after_stop(component: ComponentView, facts: Facts) -> ComponentAction | None:
    finish = ComponentAction(ComponentOperation.FINISH_STOP, component.name, Cause(Reason.STOPPED, ""))
    if not should_run(component, facts) or component.restart_request is not None:
        return finish
    group = _get_group(component, facts)
    cause = component.stop_cause
    if group is not None:
        failed = group.record.state is GroupState.FAILED
        return _fail_with_group(component, group, facts) if failed else finish
    if cause is None or not cause.is_problem:
        return finish
    exemption = find_exemption(component, facts)
    max_delay_s = facts.settings.max_delay_s
    decision = restart.decide_restart(cause, component.failure_count, max_delay_s, facts, exemption)
    operation = ComponentOperation.FAIL if decision.delay_s is None else ComponentOperation.BACK_OFF
    delay_s = decision.delay_s or 0.0
    return ComponentAction(operation, component.name, decision.cause, delay_s, failure_count=decision.failure_count)


def find_exemption(component: ComponentView, facts: Facts) -> str:
    """Return why a failure of the component does not count now, or an empty string."""
    if component.fault_injected:
        return Message("it was a drill", "这是故障演练")
    if not component.spec.keeps_state_in_etcd:
        return ""
    if not facts.etcd_available:
        return Message("etcd is unavailable", "etcd 不可用")
    failure = facts.etcd_failure
    return failure.cause.describe() if failure and facts.now - failure.at < ETCD_AFTERMATH_S else ""


def _decide_after_failure(component: ComponentView, facts: Facts) -> ComponentAction | None:
    group = _get_group(component, facts)
    if group is not None and group.record.state is GroupState.STOPPING:
        cause = get_member_cause(component, group, facts)
        return ComponentAction(ComponentOperation.FINISH_STOP, component.name, cause)
    if coordinators.gets_new_attempt(component, facts):
        cause = get_member_cause(component, facts.groups[CACHE_GROUP], facts)
        return ComponentAction(ComponentOperation.FINISH_STOP, component.name, cause)
    if group is not None or component.restart_request is None or find_unready_dependencies(component, facts):
        return None
    return ComponentAction(ComponentOperation.CLEAN, component.name, component.restart_request)


def _get_group(component: ComponentView, facts: Facts) -> GroupView | None:
    return None if component.spec.group is None else facts.groups[component.spec.group]


def _get_stop_cause(component: ComponentView, facts: Facts) -> Cause:
    if replaced := replacements.find_stop_cause(facts):
        return replaced
    if etcd_nodes.has_left(component, facts):
        return etcd_nodes.LEFT_CAUSE
    if coordinators.is_unused(component, facts):
        return Cause(
            Reason.OPERATOR,
            Message("the cache has started with other coordinators", "缓存已使用其他 Coordinator 启动"),
        )
    if _has_left_cache(component, facts):
        return Cause(
            Reason.OPERATOR,
            Message("leaves the ring: this node has no role any more", "离开哈希环：本节点已没有任何角色"),
        )
    group = _get_group(component, facts)
    requested = component.stop_request if group is None else get_loss(component, facts) or group.stop_cause
    requested = requested or routers.find_stop_with_node(component, facts)
    return requested or Cause(Reason.OPERATOR, Message("stopped by an operator", "已被手动停止"))


def _get_start_cause(component: ComponentView, group: GroupView, facts: Facts) -> Cause:
    if group.record.cause.reason is Reason.SHUTDOWN:
        return Cause(Reason.START, Message("start after a shutdown", "停机后启动"))
    return get_member_cause(component, group, facts)


def _fail_with_group(component: ComponentView, group: GroupView, facts: Facts) -> ComponentAction:
    return ComponentAction(ComponentOperation.FAIL, component.name, get_member_cause(component, group, facts))
