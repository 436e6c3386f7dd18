"""When a component hangs, and when a rank does not deliver. Each check alone may fail for a harmless reason."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docs import reference
from tests.policy.snapshots import DEATH, RANKS, serve, snapshot, view
from tests.policy.snapshots import record as group_record
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckName, CheckResult, CheckStatus, fail, ok, unknown
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupOperation
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.policy.components import component
from yrnode.policy.components.component import find_failure
from yrnode.policy.components.hang import find_hang
from yrnode.policy.group import decision
from yrnode.policy.ranks import stall_limit
from yrnode.policy.ranks.delivery import UNTESTED_FROZEN_S
from yrnode.policy.ranks.excuses import SETTLED_S

CHECKS = {
    "etcd": ("process", "read"),
    "worker": ("process", "liveness", "kv"),
    "rank": ("process", "health", "engine", "progress", "canary"),
    "router": ("process", "health"),
}
REAL_CHECKS = reference.list_checks()
PARAMS = {"stall_timeout_s": 180.0, "abort_timeout_s": 480.0, "kv_sources": (), "kv_targets": ()}
PASSED = CheckHistory(ok("fine"), consecutive_successes=1, passed=True)
FROZEN = fail("frozen: core (pid 9, state T) for 3 s")
STALE = fail("liveness has not changed for 3.2 s", stale_s=3.2)
DISK_FULL = fail("liveness has not changed for 3.2 s: no space left")
LATE = fail("no answer within 2 s")
NO_CPU = ok("no CPU time for 12 s", no_cpu=1)
RAISED = unknown("RuntimeError: a planted fault", raised=1)
REJECTED = unknown("canary not authorised", passes_gate=True, refused=1)
LATE_TWICE = CheckHistory(LATE, consecutive_failures=2, failing=True)


def missed(n: int) -> CheckResult:
    return fail("canary: no token within 10 s", missed=n)


def stalled(seconds: float, limit_s: float = 180.0, **facts: float) -> CheckResult:
    return fail(f"nothing has moved for {seconds:g} s", stalled_s=seconds, stall_limit_s=limit_s, **facts)


def create_history(result: CheckResult, failing: bool | None = None) -> CheckHistory:
    """`failing`: whether the check has reached its threshold; by default if it fails."""
    failed = result.status is CheckStatus.FAIL
    failing = failed if failing is None else failing
    return replace(PASSED, last_result=result, consecutive_failures=int(failed), failing=failing)


def create(name: str, observing: tuple[str, ...] = (), uses_cache: bool = False, **results: Any) -> ComponentView:
    """A component with these results of its checks. All others have passed."""
    base = view(name)
    names = CHECKS[base.spec.kind] + tuple(
        check for check in ("cache", "generate", "sleep", "processes") if check in results
    )
    # The pairs of checks are those of the real programs.
    real = (REAL_CHECKS[f"{base.spec.kind}.{check}"] for check in names)
    checks = tuple(replace(c, is_signal=True, triggers_restart=c.name not in observing, params=PARAMS) for c in real)
    histories = {check: r if isinstance(r, CheckHistory) else create_history(r) for check, r in results.items()}
    spec = replace(base.spec, checks=checks, uses_external_cache=uses_cache)
    return replace(base, spec=spec, checks=dict.fromkeys(names, PASSED) | histories)


def find(component: ComponentView, *others: ComponentView) -> str | None:
    """Return the message and the detail, or None if the component does not hang."""
    s = snapshot(*(create(name) for name in RANKS if name != component.name), component, *others)
    cause = find_failure(component, s)
    if cause is None:
        return None
    assert (cause.reason, cause.component) == (Reason.HUNG, component.name)
    return f"{cause.message} [{cause.detail}]"


def test_every_check_that_decisions_name_exists() -> None:
    assert set(get_args(CheckName)) <= {check.name for check in REAL_CHECKS.values()}
    for key, check in REAL_CHECKS.items():
        assert {f"{key.partition('.')[0]}.{name}" for name in check.confirmed_by} <= set(REAL_CHECKS)


def test_every_signal_is_read() -> None:
    """Otherwise its failure would never restart anything."""
    confirming = {name for check in REAL_CHECKS.values() for name in check.confirmed_by}
    assert {check.name for check in REAL_CHECKS.values() if check.is_signal} <= {*confirming, *get_args(CheckName)}


@pytest.mark.parametrize(
    ("name", "results", "hangs"),
    [
        ("etcd", {"process": FROZEN}, False),
        ("etcd", {"read": LATE}, False),
        ("etcd", {"process": FROZEN, "read": LATE}, True),
        ("etcd", {"process": FROZEN, "read": create_history(LATE, failing=False)}, True),
        ("etcd", {"process": create_history(FROZEN, failing=False), "read": LATE}, False),
        ("etcd", {"process": FROZEN, "read": unknown("not checked")}, False),
        ("worker", {"liveness": STALE}, False),
        ("worker", {"process": FROZEN}, False),
        ("worker", {"liveness": STALE, "process": FROZEN}, True),
        ("worker", {"liveness": STALE, "kv": create_history(LATE, failing=False)}, True),
        ("worker", {"liveness": DISK_FULL, "kv": LATE, "process": FROZEN}, False),
        ("worker", {"liveness": unknown("cannot be read"), "kv": LATE}, False),
        ("rank/serve/0", {"process": FROZEN}, False),
        ("rank/serve/0", {"process": FROZEN, "health": LATE}, True),
        ("router", {"process": FROZEN, "health": LATE}, True),
    ],
)
def test_two_checks_must_fail_together(name: str, results: dict[str, Any], hangs: bool) -> None:
    assert (find(create(name, **results)) is not None) is hangs


@pytest.mark.parametrize("observing", ["process", "liveness"])
def test_a_check_that_only_reports_proves_no_hang(observing: str) -> None:
    assert find(create("worker", observing=(observing,), liveness=STALE, process=FROZEN)) is None


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ({}, None),
        # A frozen process hangs with the first unanswered test request.
        ({"engine": FROZEN}, None),
        ({"canary": missed(1)}, None),
        ({"engine": FROZEN, "canary": missed(1)}, "frozen"),
        ({"engine": unknown("not known"), "canary": missed(9), "progress": stalled(170)}, None),
        # The other rank uses CPU time.
        ({"engine": NO_CPU, "canary": missed(2), "progress": stalled(20)}, None),
        # Processes that use CPU time hang only after the limit.
        ({"canary": missed(2), "progress": stalled(20)}, None),
        ({"canary": missed(9), "progress": stalled(179)}, None),
        ({"canary": missed(9), "progress": stalled(180)}, "180 s"),
        ({"canary": missed(9), "progress": stalled(300, limit_s=360.0)}, None),
        ({"canary": missed(1), "progress": stalled(300)}, "300 s"),
        # After a worker's exception, the stall is no long step.
        ({"engine": RAISED, "canary": missed(2), "progress": stalled(20)}, "[RuntimeError: a planted fault]"),
        ({"engine": RAISED, "canary": missed(1), "progress": stalled(20)}, None),
        ({"engine": RAISED, "canary": missed(9), "progress": ok("9 in flight, moving")}, None),
        ({"engine": RAISED, "progress": stalled(600)}, None),
        ({"engine": RAISED, "canary": REJECTED, "progress": stalled(UNTESTED_FROZEN_S - 1)}, None),
        ({"engine": RAISED, "canary": REJECTED, "progress": stalled(UNTESTED_FROZEN_S)}, "a planted fault"),
        # The test request is answered: a request is stuck, not the rank.
        ({"progress": stalled(600)}, None),
        ({"engine": FROZEN, "progress": stalled(600)}, None),
        # A rank that makes progress is busy.
        ({"canary": missed(9), "progress": ok("9 in flight, moving")}, None),
        ({"canary": missed(9), "progress": unknown("no series")}, None),
        # The server rejects test requests.
        ({"canary": REJECTED}, None),
        ({"canary": REJECTED, "engine": FROZEN, "progress": stalled(UNTESTED_FROZEN_S - 1)}, None),
        ({"canary": REJECTED, "engine": FROZEN, "progress": stalled(UNTESTED_FROZEN_S)}, "frozen"),
        ({"canary": REJECTED, "progress": stalled(179)}, None),
        ({"canary": REJECTED, "progress": stalled(180)}, "180 s"),
        # Then vLLM's own test takes their place. Its success proves nothing.
        ({"canary": REJECTED, "generate": LATE_TWICE}, None),
        ({"canary": REJECTED, "generate": LATE, "engine": FROZEN}, "frozen"),
        ({"canary": REJECTED, "generate": LATE_TWICE, "progress": stalled(179)}, None),
        ({"canary": REJECTED, "generate": LATE_TWICE, "progress": stalled(180)}, "180 s"),
        ({"generate": LATE_TWICE, "progress": stalled(600)}, None),
        ({"canary": missed(9), "generate": ok("200"), "progress": stalled(180)}, "180 s"),
    ],
)
def test_an_engine_hangs(results: dict[str, Any], text: str | None) -> None:
    found = find(create(RANKS[0], **results))
    assert (found is None) if text is None else (found is not None and text in found)


@pytest.mark.parametrize(("recoveries", "stalled_s", "hangs"), [(0, 90, True), (1, 90, False), (1, 180, True)])
def test_an_exception_before_a_recovery_proves_no_hang(recoveries: int, stalled_s: int, hangs: bool) -> None:
    rank = create(RANKS[0], engine=RAISED, canary=missed(2), progress=stalled(stalled_s))
    s = snapshot(rank, create(RANKS[1]))
    group = s.groups["serve"]
    group = replace(group, record=replace(group.record, recovery=EngineRecovery(count=recoveries)))
    assert bool(find_failure(rank, replace(s, groups={**s.groups, "serve": group}))) is hangs


def test_ranks_without_cpu_time_hang_if_no_rank_of_the_group_uses_any() -> None:
    stuck = create(RANKS[0], engine=NO_CPU, canary=missed(2), progress=stalled(20))
    found = find(stuck, create(RANKS[1], engine=NO_CPU))
    assert found is not None
    assert "no CPU time" in found


def test_the_detail_names_the_frozen_rank() -> None:
    found = find(create(RANKS[0], canary=missed(9), progress=stalled(200)), create(RANKS[1], engine=FROZEN))
    assert found is not None
    assert f"{RANKS[1]}: {FROZEN.detail}" in found


def test_the_detail_of_a_frozen_engine_has_only_the_checks_that_prove_it() -> None:
    found = find(create(RANKS[0], engine=FROZEN, canary=missed(1), progress=ok("outdated")))
    assert found is not None
    assert found.endswith(f"[{FROZEN.detail}; {missed(1).detail}]")


@pytest.mark.parametrize(("longest_s", "limit_s"), [(0, 180), (70, 180), (180, 360), (360, 720), (720, 720)])
def test_the_stall_limit_grows_up_to_a_maximum(longest_s: float, limit_s: float) -> None:
    assert stall_limit.compute_limit(180, longest_s) == limit_s


@pytest.mark.parametrize(
    ("results", "request_", "expected_s"),
    [
        ({"canary": missed(9), "progress": stalled(365, limit_s=360)}, None, 360),
        ({"canary": missed(9), "progress": stalled(365, limit_s=360), "engine": FROZEN}, None, 180),
        ({}, Cause(Reason.OPERATOR, "restart"), 0),
    ],
)
def test_the_next_record_keeps_the_longest_stall(
    results: dict[str, Any], request_: Cause | None, expected_s: float
) -> None:
    group = replace(serve(replace(group_record(), longest_stall_s=180)), restart_request=request_)
    s = snapshot(create(RANKS[0], **results), create(RANKS[1]), group=group)
    action = decision.decide_action(
        group, replace(s, components={n: c for n, c in s.components.items() if n in RANKS})
    )
    assert action is not None
    assert action.record is not None
    assert action.record.longest_stall_s == expected_s


WAITING = {"canary": missed(9), "progress": stalled(200)}
KV_FAILS = create("worker", kv=create_history(LATE, failing=False))
RETURNED = replace(create("worker"), ready_at=100.0 - SETTLED_S + 1)


@pytest.mark.parametrize(
    ("worker", "waits"),
    [
        (create("worker"), False),
        (KV_FAILS, True),
        (create("worker", liveness=STALE), True),
        (replace(create("worker"), state=ComponentState.STARTING), True),
        (RETURNED, True),
        (replace(create("worker"), ready_at=100.0 - SETTLED_S), False),
    ],
)
def test_a_rank_that_waits_for_its_cache_does_not_hang(worker: ComponentView, waits: bool) -> None:
    assert (find(create(RANKS[0], uses_cache=True, **WAITING), worker) is None) is waits
    assert find(create(RANKS[0], **WAITING), worker) is not None, "it uses no external cache"
    frozen = create(RANKS[0], uses_cache=True, engine=FROZEN, canary=missed(1))
    assert find(frozen, worker) is not None, "a rank that waits is not frozen"


# The connection of a rank to the external cache


def backlog(backlog_s: float, stalled_s: float = 0.0) -> CheckResult:
    """`backlog_s`: several requests have been unfinished since then. `stalled_s`: nothing else has moved."""
    if stalled_s:
        return fail("requests are stuck", backlog_s=backlog_s, requests_stalled_s=stalled_s, stall_limit_s=180.0)
    return ok("9 in flight, some move", backlog_s=backlog_s, requests_stalled_s=0.0, stall_limit_s=180.0)


def lost(n: int) -> CheckResult:
    return fail("requests with external hits do not finish, short ones do", lost=n)


FOUND = ok("a prompt of several blocks is answered, 304 tokens of it from the external cache")
LOST_CONNECTION = {"cache": lost(3), "progress": backlog(200)}


def create_cached(name: str, **results: Any) -> ComponentView:
    return create(name, uses_cache=True, **{"cache": FOUND, **results})


@pytest.mark.parametrize(
    ("results", "text"),
    [
        # Prompts from the cache are not answered, but no client waits.
        ({"cache": lost(9)}, None),
        ({"cache": lost(9), "progress": ok("1 in flight, moving")}, None),
        # One request is stuck, or several for less than the limit.
        ({"cache": lost(9), "progress": backlog(0.0, stalled_s=600)}, None),
        ({"cache": lost(9), "progress": backlog(179, stalled_s=179)}, None),
        # Several are stuck beyond the limit, and prompts from the cache are lost or nothing else moves.
        ({"cache": lost(3), "progress": backlog(180)}, "external cache hits"),
        ({"cache": lost(3), "progress": backlog(180, stalled_s=180)}, "external cache hits"),
        ({"cache": FOUND, "progress": backlog(200, stalled_s=180)}, "180 s"),
        # A busy rank always has several unfinished requests.
        ({"cache": FOUND, "progress": backlog(900)}, None),
        ({"cache": lost(2), "progress": backlog(900)}, None),
        ({"cache": FOUND, "progress": backlog(900, stalled_s=179)}, None),
        # Short test requests are not always answered either, so the cache does not explain it.
        ({"cache": lost(9), "progress": backlog(900, stalled_s=900), "canary": missed(1)}, "several requests"),
        ({"cache": lost(9), "progress": backlog(900, stalled_s=900), "canary": REJECTED}, None),
        ({"cache": unknown("neither is answered"), "progress": backlog(900)}, None),
    ],
)
def test_a_rank_loses_its_connection_to_the_cache(results: dict[str, Any], text: str | None) -> None:
    found = find(create_cached(RANKS[0], **results), create_cached(RANKS[1]))
    assert (found is None) if text is None else (found is not None and text in found)


def test_the_cache_is_only_a_hint_for_stuck_requests_if_no_test_has_lost_a_prompt() -> None:
    progress = replace(backlog(180, stalled_s=180), detail="check the KV transfer from group prefill")
    found = find(create_cached(RANKS[0], cache=unknown("not tested"), progress=progress), create_cached(RANKS[1]))
    assert found is not None
    assert found.startswith("hangs: several requests have not finished")
    assert found.endswith(f"[{progress.detail}; they may wait for the external cache]")


def test_the_worker_is_the_culprit_if_all_ranks_lose_their_connection() -> None:
    one = find(create_cached(RANKS[0], **LOST_CONNECTION), create_cached(RANKS[1]))
    assert one is not None
    assert "[cache: requests with external hits" in one
    group = serve(group_record())
    ranks = create_cached(RANKS[0], **LOST_CONNECTION), create_cached(RANKS[1], cache=lost(1))
    action = decision.decide_action(group, snapshot(*ranks, group=group))
    assert action is not None
    assert (action.operation, action.cause.component) == (GroupOperation.RESTART, "worker")
    s = snapshot(ranks[0])
    alone = find_failure(ranks[0], replace(s, components={n: c for n, c in s.components.items() if n != RANKS[1]}))
    assert alone is not None
    assert alone.component == RANKS[0]


@pytest.mark.parametrize(
    "worker",
    [
        KV_FAILS,
        create("worker", liveness=STALE),
        replace(create("worker"), state=ComponentState.STOPPING),
        RETURNED,
    ],
)
def test_a_failing_worker_is_handled_first(worker: ComponentView) -> None:
    assert find(create_cached(RANKS[0], **LOST_CONNECTION), worker) is None


# What follows


@pytest.mark.parametrize(
    "rank",
    [create_cached(RANKS[1], **LOST_CONNECTION), create(RANKS[1], engine=FROZEN, canary=missed(1))],
    ids=["lost connection", "frozen"],
)
def test_a_hang_restarts_the_group_and_not_the_worker(rank: ComponentView) -> None:
    group = serve(group_record())
    other = create_cached(RANKS[0]) if rank.spec.uses_external_cache else create(RANKS[0])
    s = snapshot(other, rank, create("worker"), group=group)
    action = decision.decide_action(group, s)
    assert action is not None
    assert (action.operation, action.cause.reason) == (GroupOperation.RESTART, Reason.HUNG)
    assert action.cause.component == RANKS[1]
    assert component.decide_action(s.components["worker"], s) is None


def decide(view: ComponentView, **fields: Any) -> object:
    action = component.decide_action(view, snapshot(view, **fields))
    return None if action is None else action.operation


def test_a_frozen_worker_is_kept_until_etcd_is_available() -> None:
    frozen = create("worker", liveness=STALE, process=FROZEN)
    assert decide(frozen) is ComponentOperation.STOP
    assert decide(frozen, etcd_available=False) is ComponentOperation.MARK_UNHEALTHY
    assert decide(replace(frozen, state=ComponentState.UNHEALTHY), etcd_available=False) is None


def test_a_starting_component_has_until_its_timeout() -> None:
    frozen = create("worker", liveness=STALE, process=FROZEN)
    assert decide(replace(frozen, state=ComponentState.STARTING, deadline=1000.0)) is not ComponentOperation.STOP


def test_an_exit_is_reported_as_an_exit_and_not_as_a_hang() -> None:
    exited = replace(create(RANKS[0], process=FROZEN, health=LATE), exit_cause=DEATH)
    assert find_hang(exited) is not None
    assert component.find_health_problem(exited, snapshot(exited)) == DEATH


RESULTS = st.sampled_from(
    [ok("x"), unknown("x"), LATE, FROZEN, STALE, missed(1), missed(3), stalled(20), stalled(500), NO_CPU]
)


@given(st.data())
def test_one_check_alone_never_proves_a_hang(data: st.DataObject) -> None:
    name = data.draw(st.sampled_from(["etcd", "worker", RANKS[0], "router"]))
    check = data.draw(st.sampled_from(CHECKS[name.split("/", maxsplit=1)[0]]))
    view = create(name, **{check: data.draw(RESULTS)})
    cause = find_failure(view, snapshot(view))
    assert cause is None or cause.reason is not Reason.HUNG


@given(st.dictionaries(st.sampled_from(CHECKS["rank"][2:]), RESULTS))
def test_a_rank_that_answers_test_requests_never_hangs(results: dict[str, Any]) -> None:
    results["canary"] = ok("completion: 1 token")
    assert find(create(RANKS[0], **results)) is None


@pytest.mark.parametrize(("stopped_s", "hangs"), [(UNTESTED_FROZEN_S - 1, False), (UNTESTED_FROZEN_S, True)])
def test_a_headless_rank_without_canaries_hangs_if_it_stays_stopped(stopped_s: float, hangs: bool) -> None:
    rank = create(RANKS[0], engine=fail("frozen", stopped_s=stopped_s), canary=ok("not used", refused=1))
    checks = tuple(check for check in rank.spec.checks if check.name != "progress")
    assert (
        find(
            replace(
                rank, spec=replace(rank.spec, checks=checks), checks={c.name: rank.checks[c.name] for c in checks}
            )
        )
        is not None
    ) is hangs


@pytest.mark.parametrize(("timeouts", "hangs"), [(1, False), (2, True)])
def test_a_stopped_relay_is_restarted_only_after_two_timeouts(timeouts: int, hangs: bool) -> None:
    base = view("router")
    spec = replace(base.spec, checks=(REAL_CHECKS["relay.process"], REAL_CHECKS["relay.health"]))
    checks = {"process": create_history(FROZEN), "health": CheckHistory(LATE, consecutive_failures=timeouts)}
    assert (find_hang(replace(base, spec=spec, checks=checks)) is not None) == hangs
