"""Find the starts whose process answers, although a check keeps failing.

Such a start is shown as a problem. It ends a rollout only if nothing that it may wait for is still at work.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupState, Phase
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState, Tier
from yrnode.model.message import Message, join_messages
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks.excuses import find_excuse

SHOWN_AFTER_S = 30.0
STUCK_AFTER_S = 120.0


def find_failing_gate(component: ComponentView, now: float, for_s: float = SHOWN_AFTER_S) -> str:
    """Return the startup check that has failed for so long although the process answers, or an empty string."""
    if component.state is not ComponentState.STARTING or component.exit_cause is not None:
        return ""
    answers = any(component.checks[gate.name].passed and not gate.host_only for gate in component.spec.gates)
    for name in component.missing_gates:
        history = component.checks[name]
        result = history.last_result
        # The first failure has taken about as long as the last one.
        has_lasted = history.consecutive_failures and now - history.failing_since + result.duration_s >= for_s
        if has_lasted and (answers or "answered" in result.measurements) and "waits" not in result.measurements:
            return name
    return ""


def explain_failing_gate(component: ComponentView, gate: str) -> Cause:
    message = Message(
        "answers, but does not complete its start: check {} keeps failing",
        "有响应，但启动未完成：{} 检查持续失败",
        gate,
    )
    return Cause(Reason.START_STUCK, message, component.checks[gate].last_result.detail, component.name)


def is_stuck_here(group: GroupView, facts: Facts) -> bool:
    """Whether all members on this node that are not ready have failed a check for long, and none computes."""
    members = facts.list_members(group)
    if any(member.ready_at and facts.now - member.ready_at < STUCK_AFTER_S for member in members):
        return False
    starting = [member for member in members if member.state not in PAST_STARTUP]
    return bool(starting) and all(_is_stuck(member, facts) for member in starting)


def _is_stuck(rank: ComponentView, facts: Facts) -> bool:
    gate = find_failing_gate(rank, facts.now, STUCK_AFTER_S) if rank.tier is Tier.ENGINE else ""
    if not any(check.name == gate and check.triggers_restart for check in rank.spec.checks):
        return False
    if (
        rank.get_result("health").status is not CheckStatus.OK
        or "server_busy" in rank.get_result("engine").measurements
    ):
        return False
    outages = (outage for outage in facts.mount_outages.values() if rank.name in outage.components)
    is_excused = find_excuse(rank, facts) or any(not o.ended_at or facts.now < o.recovered_by for o in outages)
    return not is_excused and rank.get_result("processes").measurements.get("resting_s", 0.0) >= STUCK_AFTER_S


def list_involved_groups(name: str, facts: Facts) -> tuple[str, ...]:
    """Return the group, and those with which it exchanges blocks."""
    return name, *(facts.group_layouts[name].peers if name in facts.group_layouts else ())


def find_stuck_trial(group: GroupView, facts: Facts) -> Cause | None:
    """Return why the group's new revision has failed: its start is stuck, or one that its rollout has caused."""
    record = group.record
    names = [] if record.rollout.has_served else [group.name]
    if record.cause.reason is Reason.OPERATOR and record.began_at:
        records = facts.cluster.records.items()
        names += [n for n, other in records if n != group.name and other.record.began_at == record.began_at]
    for name in names:
        nodes = _list_stuck_nodes(name, facts)
        if nodes and not any(_is_at_work(other, facts) for other in list_involved_groups(name, facts)):
            return _explain_stuck_group(name, nodes[0], facts)
    return None


def _list_stuck_nodes(name: str, facts: Facts) -> list[str]:
    record = get_group_record(name, facts)
    reports = facts.cluster.phase_reports(name).items()
    return sorted(node for node, r in reports if r.is_stuck and record and r.generation == record.generation)


def _is_at_work(name: str, facts: Facts) -> bool:
    """Whether one of its ranks may be loading or compiling. So may those of a node that does not report."""
    record = get_group_record(name, facts)
    if record is None or record.state is not GroupState.RUNNING:
        return False
    if facts.now - facts.last_ready_at.get(name, -math.inf) < STUCK_AFTER_S:
        # The checks may have failed only until then.
        return True
    reports = facts.cluster.phase_reports(name).items()
    done = {n for n, r in reports if r.generation == record.generation and (r.is_stuck or r.phase is Phase.READY)}
    return not done.issuperset(record.recovery.list_remaining_nodes(record.nodes))


def list_published_causes(reason: Reason, group: str, facts: Facts) -> Iterator[Cause]:
    """Return those of the problems about the ranks of a group. They only supply the text of a message."""
    layout = facts.group_layouts.get(group)
    for node in filter(None, map(facts.cluster.nodes.get, layout.nodes if layout else ())):
        causes = (problem.cause for problem in node.health.problems)
        yield from (c for c in causes if c.reason is reason and c.component.startswith(f"rank/{group}/"))


def _explain_stuck_group(name: str, node: str, facts: Facts) -> Cause:
    general = Cause(
        Reason.START_STUCK,
        Message("does not complete the start of {}", "未能完成 {} 的启动", name),
        component=name,
        node=node,
    )
    cause = next(list_published_causes(Reason.START_STUCK, name, facts), general)
    details = [cause.detail]
    for other in list_involved_groups(name, facts):
        if logged := next(list_published_causes(Reason.LOGGED_ERROR, other, facts), None):
            details.append(Message("{} logs: {}", "{} 的日志：{}", logged.culprit, logged.detail))
    return replace(cause, reason=Reason.START_FAILED, detail=join_messages("; ", details))
