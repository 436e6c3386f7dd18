"""Decide what to restart while requests through the router fail, although no rank reports a fault.

Only a router's node decides. Of several, each may restart its own router, and only one anything else.
Example: after a restart of prefill, decode fails every KV transfer.

    test through the router   direct request   step
    fails                     not possible     1: restart the router
    fails again               not possible     2: restart decode
    is answered                                the end; the next failure begins with decode

A step is saved, and then published in the node's key, from which the nodes carry it out (`escalation_steps.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckName, CheckStatus, Measurements
from yrnode.model.escalation import Escalation, EscalationLevel, EscalationStep, RequestRoute
from yrnode.model.event import EventType
from yrnode.model.facts import Facts
from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.model.text import join_names
from yrnode.policy.cluster.operator_requests import get_group_record, is_paused
from yrnode.policy.components import routers
from yrnode.policy.ranks.rank_faults import list_rank_faults
from yrnode.policy.routing import route as routes

COMPLETION_CHECK: CheckName = "completion"
MIN_INTERVAL_S = 3600.0
"""Between the first steps for two failures."""
CLIENT_WINDOW_S = 60.0
"""A rank reports a success for 20 to 35 s, and may take a test for a client."""
RANK_RULES_S = 90.0
"""The checks of a rank that answers with errors restart it within this time, or not at all."""
FAILURE = Message("requests through the router fail", "经路由的请求失败")
TRANSFER_DETAIL = Message("KV transfer from", "KV 传输来自")
"""In the result of a test request that a decode rank has failed.

It is part of the stored format and must not be reworded: other nodes write it and compare it, also during an upgrade.
"""
_START_FAILURES = (Reason.START_FAILED, Reason.START_TIMEOUT)


@dataclass(frozen=True)
class Change:
    """The next state, and the event that reports it, if any."""

    escalation: Escalation
    event: tuple[EventType, Cause] | None = None


def decide_change(facts: Facts) -> Change | None:
    """Return the next state of the escalation, or None if it stays."""
    escalation = facts.escalation
    route = routes.find_route(facts)
    if facts.shutting_down or _get_check(facts) is None:
        return None
    result = _get_history(facts).last_result
    if result.measurements.get("refused") or is_refuted(facts):
        change: Change | None = Change(_end_failure(escalation))
    elif prefill_restart := _follow_failed_start(facts):
        change = prefill_restart
    elif route is None or result.measurements.get("route") != route.generation:
        change = None
    elif result.status is CheckStatus.OK:
        change = _record_success(facts, bool(result.measurements.get("queued")))
    elif result.status is CheckStatus.FAIL and result.measurements.get("confirmed"):
        tested = f"{', '.join(route.answering)}: " if facts.router_layout.models else ""
        failing = _record_failure(tested + result.detail, facts)
        change = Change(failing) if failing != escalation else _choose_step(route, result.measurements, facts)
    else:
        change = None
    return change if change is not None and change.escalation != escalation else None


def preview_steps(facts: Facts) -> tuple[EscalationStep, ...]:
    """Return the step that is due, if any."""
    change = decide_change(facts)
    if change is not None and change.event is None:
        # A new detail of the failure is recorded first.
        change = decide_change(replace(facts, escalation=change.escalation))
    return change.escalation.steps[len(facts.escalation.steps) :] if change else ()


def is_refuted(facts: Facts) -> bool:
    """Whether clients have got answers long after the test began to fail. Ranks take a direct test for a client."""
    history = _get_history(facts)
    route = routes.find_route(facts)
    if route is None or not route.clients_succeed or history.last_result.measurements.get("just_narrowed"):
        return False
    return bool(history.consecutive_failures) and facts.now - history.failing_since >= CLIENT_WINDOW_S


def _record_failure(detail: str, facts: Facts) -> Escalation:
    since = facts.escalation.failing_since or _get_wall_time(facts)
    return replace(facts.escalation, failing_since=since, detail=detail)


def _end_failure(escalation: Escalation) -> Escalation:
    return replace(escalation, failing_since=0.0, detail="", steps=(), is_exhausted=False)


def _record_success(facts: Facts, is_queued: bool) -> Change:
    old = facts.escalation
    of_others = {name: found for name, found in old.passed_with.items() if name in facts.router_layout.groups}
    passed_with = of_others | _get_revisions(_find_tested_model(facts), facts)
    escalation = _end_failure(old if is_queued else replace(old, passed_with=passed_with))
    if not old.steps or old.is_exhausted or _is_pending(old.steps[-1], facts):
        return Change(escalation)
    cause = Cause(
        Reason.RECOVERED, Message("requests succeed after {}", "{} 后请求已恢复", _describe_step(old.steps[-1]))
    )
    return Change(replace(escalation, helped=old.steps[-1].remedy), (EventType.REMEDY_HELPED, cause))


def _choose_step(route: RequestRoute, test: Measurements, facts: Facts) -> Change | None:
    """Choose the next level after the test has failed with the present processes."""
    escalation = facts.escalation
    if not test.get("narrowed") or route.clients_succeed or _must_wait(route.groups, facts):
        return None
    if any(_is_left_to_ranks(name, test, facts) for name in route.groups):
        return None
    targets = _list_levels(route, test, facts)
    is_leader = routers.leads_escalation(facts)
    allowed = {level: groups for level, groups in targets.items() if is_leader or level is EscalationLevel.ROUTER}
    untried = (level for level in (escalation.helped, *allowed) if level in allowed and level not in escalation.tried)
    if level := next(untried, None):
        return _take_step(level, targets[level], facts)
    if targets != allowed:
        # The other levels are left to another node, or to the time when its router fails too.
        return None
    exhausted = replace(escalation, is_exhausted=True)
    return Change(exhausted, (EventType.REMEDIES_EXHAUSTED, describe_failure(replace(facts, escalation=exhausted))))


def _is_left_to_ranks(group: str, test: Measurements, facts: Facts) -> bool:
    """Whether the group's own checks have found a fault, and may still be about to cure it."""
    if not list_rank_faults(group, facts):
        return False
    is_decode = group in facts.router_layout.decode
    if is_decode and not test.get("ranks_answer") and not test.get("ranks_fail"):
        # Without a handshake, its checks cannot distinguish failed transfers from long work.
        return False
    may_work_long = not is_decode and not test.get("ranks_answer")
    return may_work_long or facts.now - _get_history(facts).failing_since < RANK_RULES_S


def _list_levels(route: RequestRoute, test: Measurements, facts: Facts) -> dict[EscalationLevel, tuple[str, ...]]:
    """Return the levels that the direct test has not ruled out, cheapest first, each with its groups."""
    levels: dict[EscalationLevel, tuple[str, ...]] = {} if test.get("ranks_fail") else {EscalationLevel.ROUTER: ()}
    if test.get("ranks_answer"):
        return levels
    decode = tuple(name for name in route.answering if name in facts.router_layout.decode)
    layouts = facts.group_layouts
    coupled = (other for name in decode for other in layouts[name].coupled_groups)
    if decode and not set(route.groups) <= {*decode, *coupled}:
        levels[EscalationLevel.DECODE] = decode
    levels[EscalationLevel.GROUPS] = route.groups
    if CACHE_GROUP in layouts and any(layouts[name].block_format for name in route.groups):
        levels[EscalationLevel.CACHE] = (CACHE_GROUP,)
    return levels


def _follow_failed_start(facts: Facts) -> Change | None:
    """Restart prefill if a new decode group fails its start at the KV transfer. Its model is not tested then."""
    layout = facts.router_layout
    routed = [route.groups[0] for route in routes.list_routes(facts) if route.groups]
    serving = {name for group in routed for name in layout.get_model(group)}
    for decode in (name for name in layout.decode if name not in serving):
        if detail := _find_failed_transfer(decode, facts):
            ready = tuple(name for name in layout.list_prefill_groups(decode) if routes.is_ready(name, facts))
            is_well = ready and not any(list_rank_faults(name, facts) for name in ready)
            if EscalationLevel.GROUPS in facts.escalation.tried or not is_well:
                return None
            if _must_wait((*ready, decode), facts) or not routers.leads_escalation(facts):
                return None
            return _take_step(
                EscalationLevel.GROUPS, ready, replace(facts, escalation=_record_failure(detail, facts))
            )
    return None


def _find_failed_transfer(decode: str, facts: Facts) -> str:
    """Return the detail of the group's last start if that has failed at the KV transfer, or an empty string."""
    record = get_group_record(decode, facts)
    if record is None or record.cause.reason not in _START_FAILURES or TRANSFER_DETAIL not in record.cause.detail:
        return ""
    # The cause also stays in the record after a return to the good revision, and after a start that has worked.
    is_over = not record.failures or record.recovery.count or routes.is_ready(decode, facts)
    return "" if is_over else record.cause.detail


def _take_step(level: EscalationLevel, groups: tuple[str, ...], facts: Facts) -> Change:
    escalation = facts.escalation
    is_router = level is EscalationLevel.ROUTER
    instance = facts.components[ROUTER].instance if is_router else ""
    step = EscalationStep(level, Cause(Reason.SERVICE_FAILED, ""), routes.get_generations(groups, facts), instance)
    text = Message("step {} is {}", "第 {} 步：{}", len(escalation.steps) + 1, _describe_step(step))
    cause = Cause(Reason.SERVICE_FAILED, Message("{}; {}", "{}；{}", FAILURE, text), escalation.detail)
    own = replace(
        cause,
        message=Message("is suspected, because {}; {}", "可能是故障源：{}；{}", FAILURE, text),
        component=ROUTER,
    )
    steps = (*escalation.steps, replace(step, cause=own if is_router else cause))
    began_at = escalation.began_at if escalation.steps else _get_wall_time(facts)
    return Change(replace(escalation, steps=steps, began_at=began_at), (EventType.REMEDY_STARTED, cause))


def _must_wait(groups: tuple[str, ...], facts: Facts) -> bool:
    """Whether no step may be taken now, because it could not be carried out, or the last one is not complete."""
    model = facts.router_layout.get_model(groups[0])
    if _find_obstacle(model, facts) or not facts.cluster_synced or not facts.records_restored:
        return True
    if facts.write_rejection is not None:
        return True
    if any(not facts.group_layouts[name].node_set.isdisjoint(facts.absent_nodes) for name in groups):
        return True
    steps = facts.escalation.steps
    if steps and steps[-1].remedy is EscalationLevel.CACHE:
        return not routes.has_restarted_cache(facts)
    return bool(steps) and _is_pending(steps[-1], facts)


def _is_pending(step: EscalationStep, facts: Facts) -> bool:
    if step.instance:
        return step.instance == facts.components[ROUTER].instance
    present = routes.get_generations(step.generations, facts)
    return any(present.get(name) == generation for name, generation in step.generations.items())


def _find_obstacle(model: tuple[str, ...], facts: Facts) -> str:
    """Return why no step is taken for these groups unless an operator acts, or an empty string."""
    escalation = facts.escalation
    check = _get_check(facts)
    targets = (ROUTER, *facts.router_layout.groups, CACHE_GROUP)
    if escalation.is_exhausted:
        return Message("no remedy has helped", "所有修复措施均无效")
    if check is None or not check.triggers_restart:
        return Message("router.completion only observes", "router.completion 仅观察")
    if facts.settings.only_exits:
        return Message("restarts.only_exits is on", "已开启 restarts.only_exits")
    if any(is_paused(name, facts) for name in targets):
        return Message("healing is paused", "自愈已暂停")
    if _is_cut_off_from_ranks(facts):
        return Message("the router cannot connect to the ranks", "路由无法连接 rank")
    if not _get_revisions(model, facts).items() <= escalation.passed_with.items():
        return Message("the test has never passed with this revision", "该测试在此修订版本上从未通过")
    # The clock may have been set back.
    is_recent = escalation.began_at and abs(_get_wall_time(facts) - escalation.began_at) < MIN_INTERVAL_S
    return (
        Message("remedies were tried less than an hour ago", "一小时内已尝试过修复")
        if is_recent and not escalation.steps
        else ""
    )


def _is_cut_off_from_ranks(facts: Facts) -> bool:
    """Whether ready replicas fail this node's probes, and leave none to answer. No restart opens their ports."""
    failed = {f.group for f in facts.replica_failures if f.is_api_port and f.node not in facts.absent_nodes}
    route = routes.find_route(facts) if failed and facts.cluster_synced else None
    return route is not None and not facts.router_layout.can_answer_with(set(route.groups) - failed)


def describe_failure(facts: Facts) -> Cause:
    """Return the present failure, with the step, or with why there is no further one."""
    escalation = facts.escalation
    obstacle = _find_obstacle(_find_tested_model(facts), facts)
    steps = [_describe_step(step) for step in escalation.steps]
    state = obstacle or (
        Message("step {} is {}", "第 {} 步：{}", len(steps), steps.pop())
        if steps
        else Message("no remedy is due yet", "尚未到修复时机")
    )
    tried = Message(" (tried: {})", "（已尝试：{}）", join_names(steps)) if steps else ""
    return Cause(
        Reason.NO_REMEDY if obstacle else Reason.SERVICE_FAILED,
        Message("{}; {}{}", "{}；{}{}", FAILURE, state, tried),
        escalation.detail,
    )


def _describe_step(step: EscalationStep) -> str:
    return Message("a restart of {}", "重启 {}", " and ".join(step.generations) or ROUTER)


def _find_tested_model(facts: Facts) -> tuple[str, ...]:
    """Return the groups of the model that the escalation is about, or all if there is none."""
    layout = facts.router_layout
    route = routes.find_route(facts)
    if route and route.groups:
        return layout.get_model(route.groups[0])
    return routes.find_escalated_model(facts) or layout.groups


def _get_revisions(model: tuple[str, ...], facts: Facts) -> dict[str, str]:
    records = {name: get_group_record(name, facts) for name in model}
    groups = {name: record.rollout.revision for name, record in records.items() if record}
    return {ROUTER: facts.revisions.installed.get(ROUTER, ""), **groups}


def _get_check(facts: Facts) -> CheckSpec | None:
    checks = facts.components[ROUTER].spec.checks if ROUTER in facts.components else ()
    return next((check for check in checks if check.name == COMPLETION_CHECK), None)


def _get_history(facts: Facts) -> CheckHistory:
    return facts.components[ROUTER].checks[COMPLETION_CHECK]


def _get_wall_time(facts: Facts) -> float:
    return facts.to_node_time(facts.now).wall
