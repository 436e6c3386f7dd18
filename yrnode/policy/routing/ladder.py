"""Decide which remedy to try while requests through the router fail, although no rank reports a fault.

Only a router's node decides. Of several, each may restart its own router, and only one anything else.
Example: after a restart of prefill, decode fails every KV transfer.

    test through the router   direct request   step
    fails                     not possible     1: restart the router
    fails again               not possible     2: restart decode
    is answered                                the end; the next failure begins with decode

A step is saved, and then published in the node's key, from which the nodes carry it out (`remedy_steps.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckName, CheckStatus, Measurements
from yrnode.model.event import EventType
from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.remedy import Ladder, Remedy, RequestRoute, Step
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec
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
FAILURE = "requests through the router fail"
TRANSFER_DETAIL = "KV transfer from"
"""In the result of a test request that a decode rank has failed.

It is part of the stored format and must not be reworded: other nodes write it and compare it, also during an upgrade.
"""
_START_FAILURES = (Reason.START_FAILED, Reason.START_TIMEOUT)


@dataclass(frozen=True)
class Change:
    """The next state, and the event that reports it, if any."""

    ladder: Ladder
    event: tuple[EventType, Cause] | None = None


def decide_change(snapshot: Snapshot) -> Change | None:
    """Return the next state of the ladder, or None if it stays."""
    ladder = snapshot.ladder
    route = routes.find_route(snapshot)
    if snapshot.shutting_down or _get_check(snapshot) is None:
        return None
    result = _get_history(snapshot).last_result
    if result.measurements.get("refused") or is_refuted(snapshot):
        change: Change | None = Change(_end_failure(ladder))
    elif prefill_restart := _follow_failed_start(snapshot):
        change = prefill_restart
    elif route is None or result.measurements.get("route") != route.generation:
        change = None
    elif result.status is CheckStatus.OK:
        change = _record_success(snapshot, bool(result.measurements.get("queued")))
    elif result.status is CheckStatus.FAIL and result.measurements.get("confirmed"):
        tested = f"{', '.join(route.answering)}: " if snapshot.router_layout.models else ""
        failing = _record_failure(tested + result.detail, snapshot)
        change = Change(failing) if failing != ladder else _climb(route, result.measurements, snapshot)
    else:
        change = None
    return change if change is not None and change.ladder != ladder else None


def preview_steps(snapshot: Snapshot) -> tuple[Step, ...]:
    """Return the step that is due, if any."""
    change = decide_change(snapshot)
    if change is not None and change.event is None:
        # A new detail of the failure is recorded first.
        change = decide_change(replace(snapshot, ladder=change.ladder))
    return change.ladder.steps[len(snapshot.ladder.steps) :] if change else ()


def is_refuted(snapshot: Snapshot) -> bool:
    """Whether clients have got answers long after the test began to fail. Ranks take a direct test for a client."""
    history = _get_history(snapshot)
    route = routes.find_route(snapshot)
    if route is None or not route.clients_succeed or history.last_result.measurements.get("just_narrowed"):
        return False
    return bool(history.consecutive_failures) and snapshot.now - history.failing_since >= CLIENT_WINDOW_S


def _record_failure(detail: str, snapshot: Snapshot) -> Ladder:
    since = snapshot.ladder.failing_since or _get_wall_time(snapshot)
    return replace(snapshot.ladder, failing_since=since, detail=detail)


def _end_failure(ladder: Ladder) -> Ladder:
    return replace(ladder, failing_since=0.0, detail="", steps=(), is_exhausted=False)


def _record_success(snapshot: Snapshot, is_queued: bool) -> Change:
    old = snapshot.ladder
    of_others = {name: found for name, found in old.passed_with.items() if name in snapshot.router_layout.groups}
    passed_with = of_others | _get_revisions(_find_tested_model(snapshot), snapshot)
    ladder = _end_failure(old if is_queued else replace(old, passed_with=passed_with))
    if not old.steps or old.is_exhausted or _is_pending(old.steps[-1], snapshot):
        return Change(ladder)
    cause = Cause(Reason.RECOVERED, f"requests succeed after {_describe_step(old.steps[-1])}")
    return Change(replace(ladder, helped=old.steps[-1].remedy), (EventType.REMEDY_HELPED, cause))


def _climb(route: RequestRoute, test: Measurements, snapshot: Snapshot) -> Change | None:
    """Choose the next remedy after the test has failed with the present processes."""
    ladder = snapshot.ladder
    if not test.get("narrowed") or route.clients_succeed or _must_wait(route.groups, snapshot):
        return None
    if any(_is_left_to_ranks(name, test, snapshot) for name in route.groups):
        return None
    targets = _list_remedies(route, test, snapshot)
    is_leader = routers.leads_remedies(snapshot)
    allowed = {remedy: groups for remedy, groups in targets.items() if is_leader or remedy is Remedy.ROUTER}
    untried = (remedy for remedy in (ladder.helped, *allowed) if remedy in allowed and remedy not in ladder.tried)
    if remedy := next(untried, None):
        return _take_step(remedy, targets[remedy], snapshot)
    if targets != allowed:
        # The other remedies are left to another node, or to the time when its router fails too.
        return None
    exhausted = replace(ladder, is_exhausted=True)
    return Change(exhausted, (EventType.REMEDIES_EXHAUSTED, describe_failure(replace(snapshot, ladder=exhausted))))


def _is_left_to_ranks(group: str, test: Measurements, snapshot: Snapshot) -> bool:
    """Whether the group's own checks have found a fault, and may still be about to cure it."""
    if not list_rank_faults(group, snapshot):
        return False
    is_decode = group in snapshot.router_layout.decode
    if is_decode and not test.get("ranks_answer") and not test.get("ranks_fail"):
        # Without a handshake, its checks cannot distinguish failed transfers from long work.
        return False
    may_work_long = not is_decode and not test.get("ranks_answer")
    return may_work_long or snapshot.now - _get_history(snapshot).failing_since < RANK_RULES_S


def _list_remedies(route: RequestRoute, test: Measurements, snapshot: Snapshot) -> dict[Remedy, tuple[str, ...]]:
    """Return the remedies that the direct test has not ruled out, cheapest first, each with its groups."""
    remedies: dict[Remedy, tuple[str, ...]] = {} if test.get("ranks_fail") else {Remedy.ROUTER: ()}
    if test.get("ranks_answer"):
        return remedies
    decode = tuple(name for name in route.answering if name in snapshot.router_layout.decode)
    layouts = snapshot.group_layouts
    coupled = (other for name in decode for other in layouts[name].coupled_groups)
    if decode and not set(route.groups) <= {*decode, *coupled}:
        remedies[Remedy.DECODE] = decode
    remedies[Remedy.GROUPS] = route.groups
    if CACHE_GROUP in layouts and any(layouts[name].block_format for name in route.groups):
        remedies[Remedy.CACHE] = (CACHE_GROUP,)
    return remedies


def _follow_failed_start(snapshot: Snapshot) -> Change | None:
    """Restart prefill if a new decode group fails its start at the KV transfer. Its model is not tested then."""
    layout = snapshot.router_layout
    routed = [route.groups[0] for route in routes.list_routes(snapshot) if route.groups]
    serving = {name for group in routed for name in layout.get_model(group)}
    for decode in (name for name in layout.decode if name not in serving):
        if detail := _find_failed_transfer(decode, snapshot):
            ready = tuple(name for name in layout.list_prefill_groups(decode) if routes.is_ready(name, snapshot))
            is_well = ready and not any(list_rank_faults(name, snapshot) for name in ready)
            if Remedy.GROUPS in snapshot.ladder.tried or not is_well:
                return None
            if _must_wait((*ready, decode), snapshot) or not routers.leads_remedies(snapshot):
                return None
            return _take_step(Remedy.GROUPS, ready, replace(snapshot, ladder=_record_failure(detail, snapshot)))
    return None


def _find_failed_transfer(decode: str, snapshot: Snapshot) -> str:
    """Return the detail of the group's last start if that has failed at the KV transfer, or an empty string."""
    record = get_group_record(decode, snapshot)
    if record is None or record.cause.reason not in _START_FAILURES or TRANSFER_DETAIL not in record.cause.detail:
        return ""
    # The cause also stays in the record after a return to the good revision, and after a start that has worked.
    is_over = not record.failures or record.recovery.count or routes.is_ready(decode, snapshot)
    return "" if is_over else record.cause.detail


def _take_step(remedy: Remedy, groups: tuple[str, ...], snapshot: Snapshot) -> Change:
    ladder = snapshot.ladder
    is_router = remedy is Remedy.ROUTER
    instance = snapshot.components[ROUTER].instance if is_router else ""
    step = Step(remedy, Cause(Reason.SERVICE_FAILED, ""), routes.get_generations(groups, snapshot), instance)
    text = f"step {len(ladder.steps) + 1} is {_describe_step(step)}"
    cause = Cause(Reason.SERVICE_FAILED, f"{FAILURE}; {text}", ladder.detail)
    own = replace(cause, message=f"is suspected, because {FAILURE}; {text}", component=ROUTER)
    steps = (*ladder.steps, replace(step, cause=own if is_router else cause))
    began_at = ladder.began_at if ladder.steps else _get_wall_time(snapshot)
    return Change(replace(ladder, steps=steps, began_at=began_at), (EventType.REMEDY_STARTED, cause))


def _must_wait(groups: tuple[str, ...], snapshot: Snapshot) -> bool:
    """Whether no step may be taken now, because it could not be carried out, or the last one is not complete."""
    model = snapshot.router_layout.get_model(groups[0])
    if _find_obstacle(model, snapshot) or not snapshot.cluster_synced or not snapshot.records_restored:
        return True
    if snapshot.write_rejection is not None:
        return True
    if any(not snapshot.group_layouts[name].node_set.isdisjoint(snapshot.absent_nodes) for name in groups):
        return True
    steps = snapshot.ladder.steps
    if steps and steps[-1].remedy is Remedy.CACHE:
        return not routes.has_restarted_cache(snapshot)
    return bool(steps) and _is_pending(steps[-1], snapshot)


def _is_pending(step: Step, snapshot: Snapshot) -> bool:
    if step.instance:
        return step.instance == snapshot.components[ROUTER].instance
    present = routes.get_generations(step.generations, snapshot)
    return any(present.get(name) == generation for name, generation in step.generations.items())


def _find_obstacle(model: tuple[str, ...], snapshot: Snapshot) -> str:
    """Return why no remedy is tried for these groups unless an operator acts, or an empty string."""
    ladder = snapshot.ladder
    check = _get_check(snapshot)
    targets = (ROUTER, *snapshot.router_layout.groups, CACHE_GROUP)
    if ladder.is_exhausted:
        return "no remedy has helped"
    if check is None or not check.triggers_restart:
        return "router.completion only observes"
    if snapshot.settings.only_exits:
        return "restarts.only_exits is on"
    if any(is_paused(name, snapshot) for name in targets):
        return "healing is paused"
    if _is_cut_off_from_ranks(snapshot):
        return "the router cannot connect to the ranks"
    if not _get_revisions(model, snapshot).items() <= ladder.passed_with.items():
        return "the test has never passed with this revision"
    # The clock may have been set back.
    is_recent = ladder.began_at and abs(_get_wall_time(snapshot) - ladder.began_at) < MIN_INTERVAL_S
    return "remedies were tried less than an hour ago" if is_recent and not ladder.steps else ""


def _is_cut_off_from_ranks(snapshot: Snapshot) -> bool:
    """Whether ready replicas fail this node's probes, and leave none to answer. No restart opens their ports."""
    failed = {f.group for f in snapshot.replica_failures if f.is_api_port and f.node not in snapshot.absent_nodes}
    route = routes.find_route(snapshot) if failed and snapshot.cluster_synced else None
    return route is not None and not snapshot.router_layout.can_answer_with(set(route.groups) - failed)


def describe_failure(snapshot: Snapshot) -> Cause:
    """Return the present failure, with the step, or with why there is no further one."""
    ladder = snapshot.ladder
    obstacle = _find_obstacle(_find_tested_model(snapshot), snapshot)
    steps = [_describe_step(step) for step in ladder.steps]
    state = obstacle or (f"step {len(steps)} is {steps.pop()}" if steps else "no remedy is due yet")
    tried = f" (tried: {', '.join(steps)})" if steps else ""
    return Cause(Reason.NO_REMEDY if obstacle else Reason.SERVICE_FAILED, f"{FAILURE}; {state}{tried}", ladder.detail)


def _describe_step(step: Step) -> str:
    return f"a restart of {' and '.join(step.generations) or ROUTER}"


def _find_tested_model(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the groups of the model that the ladder is about, or all if there is none."""
    layout = snapshot.router_layout
    route = routes.find_route(snapshot)
    if route and route.groups:
        return layout.get_model(route.groups[0])
    return routes.find_remedied_model(snapshot) or layout.groups


def _get_revisions(model: tuple[str, ...], snapshot: Snapshot) -> dict[str, str]:
    records = {name: get_group_record(name, snapshot) for name in model}
    groups = {name: record.rollout.revision for name, record in records.items() if record}
    return {ROUTER: snapshot.revisions.installed.get(ROUTER, ""), **groups}


def _get_check(snapshot: Snapshot) -> CheckSpec | None:
    checks = snapshot.components[ROUTER].spec.checks if ROUTER in snapshot.components else ()
    return next((check for check in checks if check.name == COMPLETION_CHECK), None)


def _get_history(snapshot: Snapshot) -> CheckHistory:
    return snapshot.components[ROUTER].checks[COMPLETION_CHECK]


def _get_wall_time(snapshot: Snapshot) -> float:
    return snapshot.to_node_time(snapshot.now).wall
