"""Plan the rollout of one target: what restarts, whether requests are answered meanwhile, and why it is rejected."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.model.blockers import describe_reduction, name_flag_check
from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.flag_check import FlagResult
from yrnode.model.group import GroupState, Phase
from yrnode.model.layout import ROUTER, find_cache
from yrnode.model.lifecycle import Tier
from yrnode.model.message import Message
from yrnode.model.revision import name_revision
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.policy.cluster.fences import list_fenced_members
from yrnode.policy.cluster.operator_requests import ALL_TARGETS, find_requested_rollouts, get_group_record, is_paused
from yrnode.policy.components.routers import list_other_serving_routers
from yrnode.policy.components.services import describe_unready_services, find_broken_service
from yrnode.policy.ranks.lost_ranks import find_restart_blocker
from yrnode.policy.revisions.current import choose_current
from yrnode.policy.revisions.joined_groups import find_joined_groups, find_shared_keys
from yrnode.policy.revisions.report import collect_revision_reports, list_target_statuses
from yrnode.policy.revisions.withdrawal import is_serving, list_substitutes


@dataclass(frozen=True)
class RolloutPlan:
    """What the rollout of one target would do now."""

    target: str
    member: str = ""
    """The node that changes, for a target that changes node by node."""
    joined: Mapping[str, str] = field(default_factory=dict)
    """The groups that change too, with the reason."""
    interrupted: tuple[str, ...] = ()
    """Serving groups that restart."""
    substitutes: tuple[str, ...] = ()
    """Groups that serve meanwhile."""
    has_outage: bool = False
    """Requests fail for a while."""
    typical_s: float | None = None


def plan_rollout(target: str, facts: Facts, member: str = "") -> RolloutPlan:
    revisions = facts.revisions
    if target not in facts.group_layouts:
        is_router = revisions.has_tier(target, Tier.ROUTER) and bool(facts.router_layout.nodes)
        has_outage = is_router and _stops_last_router(member, facts)
        typical_s = facts.start_times.components.get(target)
        return RolloutPlan(target, member, has_outage=has_outage, typical_s=typical_s)
    joined = find_joined_groups(target, lambda _: revisions.current, facts)
    names = [target, *joined]
    cache = find_cache(facts.group_layouts)
    if cache in names and any(spec.restarts_groups for spec in revisions.rendered[revisions.current].specs):
        names = list(facts.group_layouts)
    serving = _list_maybe_serving(facts)
    interrupted = tuple(name for name in names if name != cache and name in serving)
    is_replaceable = interrupted and set(interrupted) <= set(facts.router_layout.replicas)
    substitutes = tuple(list_substitutes(names, facts)) if is_replaceable else ()
    times = _collect_start_times(facts)
    known = [times[name] for name in interrupted if name in times]
    cache_s = times.get(cache, 0) if cache in names else 0
    return RolloutPlan(
        target,
        joined=joined,
        interrupted=interrupted,
        substitutes=substitutes,
        has_outage=bool(interrupted) and not substitutes,
        typical_s=max(known) + cache_s if known else None,
    )


@derive_once
def _collect_start_times(facts: Facts) -> dict[str, int]:
    return {name: s for report in collect_revision_reports(facts).values() for name, s in report.start_s.items()}


@derive_once
def _list_maybe_serving(facts: Facts) -> set[str]:
    return {name for name in facts.group_layouts if may_serve(name, facts)}


def _stops_last_router(member: str, facts: Facts) -> bool:
    """Whether clients lose their router. `member`: empty for all steps together."""
    revisions = facts.revisions
    if not revisions.has_router_on_each_node:
        return closes_router_port(revisions.assigned[ROUTER], "", facts)
    for status in list_target_statuses(facts):
        if status.name != ROUTER or member not in ("", status.node):
            continue
        stops = status.is_removed or closes_router_port(status.rollout.revision, status.node, facts)
        has_new_port = not status.is_removed and any(change.key == "router.port" for change in status.changes)
        has_new_scheme = not status.is_removed and changes_router_scheme(status.rollout.revision, facts)
        if has_new_port or has_new_scheme or (stops and not list_other_serving_routers(status.node, facts)):
            return True
    return False


def changes_router_scheme(running: str, facts: Facts) -> bool:
    """Whether the current revision turns TLS on or off, so that clients need another URL."""
    revisions = facts.revisions
    old, new = map(revisions.get_router_layout, (running, revisions.current))
    return old is not None and new is not None and bool(old.nodes) and old.has_tls != new.has_tls


def closes_router_port(running: str, node: str, facts: Facts) -> bool:
    """Whether the process that has it stops for the current revision. `node`: empty for a single router."""
    revisions = facts.revisions
    if not revisions.needs_restart(ROUTER, running, revisions.current) or revisions.keeps_relay(
        running, revisions.current
    ):
        return False
    return not can_pass_port(running, node, facts)


def replaces_relay(facts: Facts) -> bool:
    """Whether the relay of a single router gets a successor with the current revision."""
    revisions = facts.revisions
    running = revisions.assigned.get(ROUTER, "")
    restarts = revisions.needs_restart(ROUTER, running, revisions.current)
    keeps_relay = revisions.keeps_relay(running, revisions.current)
    return restarts and not keeps_relay and can_pass_port(running, "", facts)


def can_pass_port(running: str, node: str, facts: Facts) -> bool:
    """Whether the node's relay can pass its port to one with the current revision."""
    reports = collect_revision_reports(facts).items()
    reported = (report.components.get(ROUTER) for name, report in reports if node in ("", name))
    lends_port = any(router is not None and router.lends_port for router in reported)
    return lends_port and facts.revisions.keeps_listener(running, facts.revisions.current)


def may_serve(name: str, facts: Facts) -> bool:
    """Whether no node reports that the group does not serve. Ranks also serve while their daemon is absent."""
    record = get_group_record(name, facts)
    reports = facts.cluster.phase_reports(name)
    if record is None or record.state is not GroupState.RUNNING or list_fenced_members(name, facts):
        return False
    nodes = record.recovery.list_remaining_nodes(record.nodes)
    return all(reports[node].phase is Phase.READY for node in nodes if node in reports)


def find_rejection(plan: RolloutPlan, facts: Facts) -> str:
    """Return why the rollout is not possible, not even by force."""
    revisions = facts.revisions
    current = name_revision(revisions.current)
    names = (plan.target, *plan.joined)
    if (newer := choose_current(facts)) != revisions.current or revisions.is_provisional:
        return Message(
            "this node cannot use {}: {}",
            "本节点无法使用{}：{}",
            name_revision(newer),
            revisions.describe_unavailable(newer),
        )
    for name in (ALL_TARGETS, *names):
        if is_paused(name, facts):
            return Message(
                "{} is paused; first run: yrnode resume {}", "{} 已暂停自愈；请先执行：yrnode resume {}", name, name
            )
    for name in names:
        if name in facts.group_layouts and revisions.get_layout(revisions.current, name) is None:
            reason = Message(", and {}", "，且{}", plan.joined[name]) if name in plan.joined else ""
            return Message(
                "{} does not have {}{}; first run: yrnode stop {}",
                "{} 不包含 {}{}；请先执行：yrnode stop {}",
                current,
                name,
                reason,
                name,
            )
    for first, other in find_requested_rollouts(facts).items():
        if first != plan.target and not {first, *other.joined_groups}.isdisjoint(names):
            return Message(
                "the rollout of {} is in progress; retry when it has finished", "{} 正在上线；请在其完成后重试", first
            )
    for node in _list_nodes(plan, facts):
        if node not in facts.cluster.nodes:
            return Message(
                "{} needs node {}, which is absent; start yrnode there, or apply a revision without it",
                "{} 需要节点 {}，但该节点离线；请在该节点上启动 yrnode，或应用不含该节点的修订版本",
                current,
                node,
            )
        check = facts.cluster.nodes[node].health.revisions.check
        if check.revision == revisions.current and check.is_unusable:
            # The target would stop, and without a failed start it would not return.
            return Message(
                "node {0} rejects {1}: {2}", "{1} 未通过节点 {0} 的校验：{2}", node, current, check.problem
            )
    restarting = (name for name in names if not _can_wait_for_nodes(name, plan, facts))
    for record in filter(None, (get_group_record(name, facts) for name in restarting)):
        for node in sorted(set(record.nodes) - facts.cluster.nodes.keys() - facts.cluster.fences.keys()):
            return Message(
                "node {} is absent; if it is powered off, first run: yrnode fence {} --confirm-off",
                "节点 {} 离线；若已关机，请先执行：yrnode fence {} --confirm-off",
                node,
                node,
            )
    if plan.target in revisions.targets and revisions.targets[plan.target].needs_quorum:
        return _find_unready_member(plan, facts)
    return _find_missing_node(plan, facts)


def list_rejecting_nodes(plan: RolloutPlan, facts: Facts) -> list[str]:
    """Return the nodes that the rollout needs, and that have found a problem with the current revision."""
    reports = collect_revision_reports(facts)
    checks = {node: reports[node].check for node in _list_nodes(plan, facts) if node in reports}
    return [node for node, check in checks.items() if check.revision == facts.revisions.current and check.problem]


def _find_missing_node(plan: RolloutPlan, facts: Facts) -> str:
    """Return why a group could not start again for lack of a node, or an empty string.

    A group may serve without a node that it needs for a start, unless the rollout replaces that node.
    """
    for name in plan.interrupted:
        layout = facts.revisions.get_layout(facts.revisions.current, name)
        needed = layout.nodes if layout and name in (plan.target, *plan.joined) else None
        if blocker := find_restart_blocker(name, facts, needed_nodes=needed):
            return blocker
    return ""


def _find_unready_member(plan: RolloutPlan, facts: Facts) -> str:
    statuses = (status for status in list_target_statuses(facts) if status.name == plan.target)
    ready = {status.node for status in statuses if status.progress is RolloutProgress.READY}
    unready = sorted(set(facts.names.component_nodes[plan.target]) - ready - {plan.member})
    return (
        Message(
            "{0} on {1} is not ready, and its members restart one at a time",
            "{1} 上的 {0} 尚未就绪，而其成员需要逐个重启",
            plan.target,
            unready[0],
        )
        if unready
        else ""
    )


def _list_nodes(plan: RolloutPlan, facts: Facts) -> list[str]:
    """Return the nodes that start processes from the current revision.

    For a removal, also those that replace the node.
    """
    current = facts.revisions.rendered[facts.revisions.current]
    fenced = facts.cluster.fences
    if plan.target not in current.layouts:
        nodes = current.list_nodes(plan.target)
        successors = [node for node in nodes if node not in fenced] or nodes
        return [plan.member] if plan.member in nodes else list(filter(None, (plan.member, *successors)))
    needed: list[str] = []
    for name in (plan.target, *plan.joined):
        if (layout := current.layouts.get(name)) is None:
            continue
        nodes = tuple(node for node in layout.nodes if not layout.is_cache or node not in fenced)
        can_wait = _can_wait_for_nodes(name, plan, facts)
        needed += (node for node in nodes if not can_wait or node in facts.cluster.nodes)
    return list(dict.fromkeys(needed))


def _can_wait_for_nodes(name: str, plan: RolloutPlan, facts: Facts) -> bool:
    """Whether a group that a fence keeps from serving gets the revision for its next start.

    It does if it has to change with another group, or if a fenced node of it has returned.
    """
    return any(name != plan.target or node in facts.cluster.nodes for node in list_fenced_members(name, facts))


def evaluate_checks(plan: RolloutPlan, facts: Facts, accepted: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Return what the nodes have found in the current revision, and the checks that have not ended yet."""
    current = facts.revisions.current
    reports = collect_revision_reports(facts)
    problems: list[str] = [
        Message(
            "{} would read the cached blocks of {}, because the paths of their models have the same last part",
            "{} 会读到 {} 的缓存块，因为两者模型路径的最后一段相同",
            name,
            other,
        )
        for name in (plan.target, *plan.joined)
        for other, settings in find_shared_keys(name, facts).items()
        if "model" in settings
    ]
    unfinished = []
    for node in _list_nodes(plan, facts):
        check = reports[node].check
        if check.revision != current:
            if accepted.get(node) != current:
                unfinished.append(f"{node} to check {name_revision(current)}")
            continue
        if check.problem:
            problems.append(
                Message(
                    "node {0} rejects {1}: {2}",
                    "{1} 未通过节点 {0} 的校验：{2}",
                    node,
                    name_revision(current),
                    check.problem,
                )
            )
        for name in sorted(check.flags.keys() & {plan.target, *plan.joined}):
            if check.flags[name].result is FlagResult.REJECTED:
                problem = Message(
                    "vLLM on {0} rejects the flags of {1}: {2}",
                    "{1} 的参数未通过 {0} 上 vLLM 的校验：{2}",
                    node,
                    name,
                    check.flags[name].detail,
                )
                problems.append(Message("{} ({})", "{}（{}）", problem, describe_reduction(name_flag_check(name))))
            elif check.flags[name].result is FlagResult.CHECKING:
                unfinished.append(f"vLLM on {node} to check the flags of {name}")
    return problems, unfinished


def evaluate_earlier_steps(plan: RolloutPlan, facts: Facts) -> tuple[list[str], list[str]]:
    """Return the other steps of the rollout that have failed or are missing, and those that have not ended yet."""
    if problems := _list_early_handoff_changes(plan, facts):
        return problems, []
    if facts.revisions.has_tier(plan.target, Tier.ROUTER):
        problems, awaited = _evaluate_backends(facts)
        if problems or awaited or not plan.member:
            return problems, awaited
    return _evaluate_other_nodes(plan, facts) if plan.member else _evaluate_services(plan, facts)


def _list_early_handoff_changes(plan: RolloutPlan, facts: Facts) -> list[str]:
    """Return the problems of a rollout that changes the handoff in the wrong order.

    Prefill and decode get the relay's hook before the relay connects them, and keep it for as long as it does.
    """
    layouts = facts.group_layouts
    new = facts.revisions.rendered[facts.revisions.current].router
    if plan.target == ROUTER and new.hands_off:
        serving = (name for name in new.groups if name in layouts and may_serve(name, facts))
        lacking = (name for name in serving if new.is_stage(name) and not layouts[name].hands_off)
        return [
            Message(
                "{} runs without the relay's handoff; first run: yrnode rollout {}",
                "{} 未启用中继的交接；请先执行：yrnode rollout {}",
                name,
                name,
            )
            for name in lacking
        ]
    losing = [name for name in plan.interrupted if layouts[name].hands_off and name in (plan.target, *plan.joined)]
    if losing and any(status.passes_stages_on for status in list_target_statuses(facts)):
        return [
            Message(
                "the relay still needs the handoff of {}; first run: yrnode rollout {}",
                "中继仍需要 {} 的交接；请先执行：yrnode rollout {}",
                losing[0],
                ROUTER,
            )
        ]
    return []


def _evaluate_services(plan: RolloutPlan, facts: Facts) -> tuple[list[str], list[str]]:
    """Return the problems with the services that the groups need, and those that the rollout waits for.

    A serving group stops only when the services that it needs for its next start are ready.
    """
    problems: list[str] = []
    awaited = list[str]()
    for name in plan.interrupted:
        takes_current = name in (plan.target, *plan.joined)
        if broken := find_broken_service(name, facts, takes_current=takes_current):
            problems.append(
                Message(
                    "{} cannot start without {}; it was not restarted (--force skips this check)",
                    "{} 缺少 {} 便无法启动，因此未重启（--force 可跳过此检查）",
                    name,
                    broken,
                )
            )
        awaited += describe_unready_services(name, facts, takes_current=takes_current)
    return problems, awaited


def _evaluate_backends(facts: Facts) -> tuple[list[str], list[str]]:
    """Return the problems with the router's new groups, and those that the rollout waits for.

    The router exchanges the groups behind it only when the new ones serve.
    """
    old = facts.router_layout
    new = facts.revisions.rendered[facts.revisions.current].router
    serving = [name for name in facts.group_layouts if is_serving(name, facts)]
    if not old.nodes or not old.can_serve_with(serving) or new.can_serve_with(serving):
        return [], []
    missing = [name for name in new.groups if name not in serving]
    problems: list[str] = [
        Message(
            "{} does not serve; the router keeps its current groups", "{} 未提供服务；路由保留当前的组", status.name
        )
        for status in list_target_statuses(facts)
        if status.name in missing and status.progress in (RolloutProgress.FAILING, RolloutProgress.STOPPED)
    ]
    return problems, [f"{name} to serve" for name in missing]


def _evaluate_other_nodes(plan: RolloutPlan, facts: Facts) -> tuple[list[str], list[str]]:
    """Return the problems with the target's other nodes, and those that the rollout waits for.

    A node changes only while no other one restarts, and while the new settings work wherever they run.
    """
    statuses = list_target_statuses(facts)
    others = {status.node: status for status in statuses if status.name == plan.target}
    own = others.pop(plan.member)
    problems = _list_remaining_users(own, statuses, facts) if own.is_removed else []
    awaited = [node for node in _list_nodes(plan, facts) if node != plan.member and node not in others]
    for node, other in others.items():
        if other.progress is RolloutProgress.FAILING and not other.is_pending:
            problems.append(
                Message(
                    "it fails on {}, so it was not changed on {} (--force skips this check)",
                    "它在 {} 上运行失败，因此未在 {} 上变更（--force 可跳过此检查）",
                    node,
                    plan.member,
                )
            )
        is_restarting = other.progress in (RolloutProgress.REQUESTED, RolloutProgress.STARTING)
        if is_restarting or (other.progress is RolloutProgress.WAITING and not other.is_pending):
            awaited.append(node)
    return problems, [f"{plan.target} on {node} to become ready" for node in awaited]


def _list_remaining_users(removed: TargetStatus, statuses: list[TargetStatus], facts: Facts) -> list[str]:
    """Return a problem for each group that may still need a removed target.

    A group that still runs earlier settings may use the target at its old address.
    """
    running = facts.revisions.rendered.get(removed.rollout.revision)
    users = running.needed_by.get(removed.name, ()) if running else ()
    return [
        Message(
            "{} may still need it; first run: yrnode {} {}",
            "{} 可能仍需要它；请先执行：yrnode {} {}",
            group.name,
            "stop" if group.is_removed else "rollout",
            group.name,
        )
        for group in statuses
        if group.name in users
        and (group.is_pending or group.is_removed)
        and group.progress is not RolloutProgress.STOPPED
    ]
