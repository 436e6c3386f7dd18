"""The four rules: what ends SERVING, what is never restarted, what is restarted when, and which excuses apply."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, add_group, add_problem, change_cluster, cluster, get_status, lose
from tests.policy.snapshots import ME, RANKS, record, snapshot
from tests.policy.test_policy_hang import FROZEN, NO_CPU, PARAMS, REJECTED, backlog, create, missed, stalled
from tests.policy.test_policy_replicas import BOTH, add_green
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail, ok
from yrnode.model.facts import MountOutage
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.routing import Backend, Desired, Role
from yrnode.policy.components import component, mounts
from yrnode.policy.ranks.rank_faults import has_sleeping_rank
from yrnode.policy.routing.backends import evaluate_backends

RANK = RANKS[0]
WAITS, HUNG, FAILED = Reason.NOT_ANSWERING, Reason.HUNG, Reason.CHECK_FAILED
BUSY = ok("running", server_busy=1)
WORKS = ok("idle", works=1)
ASLEEP = ok("asleep until POST /wake_up", asleep=1)


def failing(result, seconds):
    return CheckHistory(result, consecutive_failures=3, failing=True, passed=True, failing_since=100.0 - seconds)


def errors(seconds, **facts):
    return failing(fail("completion: HTTP 500: code 507015", errors_s=seconds, **facts), seconds)


def client_errors(seconds, **facts):
    return fail("all requests of clients have failed", failing_s=seconds, stall_limit_s=180.0, **facts)


def reported(unreported_s, seconds=300, **facts):
    return fail("3 requests", **backlog(seconds, stalled_s=seconds).measurements, unreported_s=unreported_s, **facts)


def held(seconds, running=0):
    return stalled(seconds, cache_usage=0.99, running=running, waiting=7)


TIMEOUTS = failing(fail("no answer within 5 s", timed_out=1), 20)
HTTP_503 = failing(fail("HTTP 503"), 20)
CASES = {
    "well": ({}, None, ""),
    "a stall before its canary has timed out": ({"progress": stalled(12)}, None, ""),
    "silence": ({"progress": stalled(16), "canary": missed(1)}, WAITS, "restart after 180 s"),
    "a queue that no metric shows": ({"progress": stalled(179, queued=1), "canary": missed(9)}, None, ""),
    "silence without canaries": ({"progress": stalled(10), "canary": REJECTED}, WAITS, "answers nothing"),
    "silence at the limit": ({"progress": stalled(180), "canary": missed(9)}, HUNG, "long prompt"),
    "held blocks": ({"progress": held(16), "canary": missed(1)}, WAITS, "KV cache 99 % full, 0 running, 7 waiting"),
    "held blocks at the limit": ({"progress": held(180), "canary": missed(9)}, HUNG, "KV cache 99 % full"),
    "a long prompt fills the cache": ({"progress": held(180, 1), "canary": missed(9)}, HUNG, "long prompt"),
    "one error": ({"canary": failing(fail("completion: HTTP 500"), 600)}, None, ""),
    "errors": ({"canary": errors(3)}, WAITS, "507015"),
    "errors at the limit": ({"canary": errors(10)}, FAILED, "507015"),
    "errors soon after a success": ({"canary": errors(25, clients_succeed=1)}, WAITS, "errors"),
    "health fails, but it works": ({"health": HTTP_503, "progress": WORKS}, None, ""),
    "health is late, but it works": ({"health": TIMEOUTS, "progress": WORKS}, None, ""),
    "health fails": ({"health": HTTP_503, "engine": BUSY}, FAILED, "HTTP 503"),
    "a blocked API server": ({"health": TIMEOUTS}, FAILED, "failed check health"),
    "a busy API server": (
        {"health": TIMEOUTS, "engine": BUSY, "progress": stalled(179), "canary": missed(9)},
        WAITS,
        "API server is busy",
    ),
    "a busy API server at the limit": (
        {"health": TIMEOUTS, "engine": BUSY, "progress": stalled(180), "canary": missed(9)},
        HUNG,
        "API server is busy",
    ),
    "clients fail": ({"progress": client_errors(12, succeeded_before=1)}, WAITS, "restart after 180 s"),
    "clients fail at the limit": ({"progress": client_errors(180, succeeded_before=1)}, FAILED, "clients"),
    "a client that never succeeded": ({"progress": client_errors(9000)}, WAITS, "no restart"),
    "one stuck request": ({"progress": backlog(0, stalled_s=9000)}, None, ""),
    "stuck requests": ({"progress": backlog(12, stalled_s=12)}, WAITS, "answers only tests"),
    "stuck requests, and a rare answer to a test": (
        {"progress": stalled(20, requests_stalled_s=180, backlog_s=180), "canary": missed(1)},
        HUNG,
        "several requests",
    ),
    "stuck requests at the limit": ({"progress": backlog(180, stalled_s=180)}, HUNG, "several requests"),
    "stuck requests that a relay will repeat": ({"progress": reported(0)}, None, ""),
    "further ones without a relay": ({"progress": reported(12)}, WAITS, "answers only tests"),
    "further ones at the limit": ({"progress": reported(180)}, HUNG, "several requests"),
    "new ones stall too": ({"progress": reported(0, stalls_new_requests=1)}, WAITS, "answers only tests"),
    "for two limits": ({"progress": reported(0, 360, stalls_new_requests=1)}, HUNG, "several requests"),
    "stuck repetitions": ({"progress": fail("several requests", stuck_again_s=360)}, HUNG, "also new attempts"),
    "sleep": ({"sleep": ASLEEP, "progress": stalled(9000), "canary": missed(9)}, Reason.ASLEEP, "/wake_up"),
    "frozen": ({"engine": FROZEN, "canary": missed(1)}, HUNG, "frozen"),
}


@pytest.mark.parametrize("name", CASES)
def test_what_a_rank_delivers_decides(name: str) -> None:
    results, reason, text = CASES[name]
    rank = create(RANK, **results)
    s = snapshot(rank, create(RANKS[1]))
    cause = component.find_health_problem(rank, s)
    assert (cause and cause.reason) is reason
    assert text in str(cause)
    assert component.find_failure(rank, s) == (cause if reason in (HUNG, FAILED) else None)
    action = component.decide_action(rank, s)
    assert (action and action.operation) is (reason and ComponentOperation.MARK_UNHEALTHY)


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case[1] in (HUNG, FAILED)])
def test_checks_that_only_observe_restart_nothing(name: str) -> None:
    rank = create(RANK, observing=("canary", "health"), **CASES[name][0])
    assert component.find_failure(rank, snapshot(rank)) is None


def test_held_blocks_do_not_raise_the_stall_limit() -> None:
    rank = create(RANK, **CASES["held blocks at the limit"][0])
    cause = component.find_failure(rank, snapshot(rank))
    assert (cause.stalled_s, cause.is_symptom) == (0, False)


@pytest.mark.parametrize(
    ("name", "headline"),
    [("silence", "NOT SERVING for 9 s: serve is unhealthy"), ("sleep", "STOPPED for 9 s: serve is stopped (asleep)")],
)
def test_the_headline_follows_the_requests(name: str, headline: str) -> None:
    rank = replace(create(RANK, **CASES[name][0]), state=ComponentState.UNHEALTHY, since=91.0)
    status = get_status(cluster(None, rank))
    assert status["service"]["headline"] == headline
    assert CASES[name][2] in str(status["problems"])


def test_a_lost_node_explains_the_silence_of_the_other_ranks() -> None:
    rank = replace(create(RANK, **CASES["silence"][0]), state=ComponentState.UNHEALTHY, since=99.0)
    headline = get_status(lose(cluster(None, rank), "n2"))["service"]["headline"]
    assert headline == "NOT SERVING for 7 s: serve is unreachable"


# Starts

LOST = fail("RuntimeError: NPU out of memory; exited: VLLM::EngineCor (pid 9)")


@pytest.mark.parametrize(
    ("results", "text"),
    [
        ({"health": HTTP_503}, None),
        ({"processes": failing(LOST, 9)}, None),
        ({"processes": failing(LOST, 10)}, "NPU out of memory"),
        ({"engine": fail("blocked in the kernel for 900 s")}, None),
        ({"engine": fail("stopped", stopped_s=9)}, None),
        ({"engine": fail("stopped", stopped_s=10)}, "frozen"),
        ({"canary": errors(59)}, None),
        ({"canary": errors(60)}, "507015"),
        ({"canary": missed(9), "progress": stalled(900)}, None),
        ({"canary": missed(9), "progress": stalled(179), "engine": NO_CPU}, None),
        ({"canary": missed(9), "progress": stalled(180), "engine": NO_CPU}, "no CPU time"),
    ],
)
def test_only_evidence_ends_a_start_before_its_timeout(results, text) -> None:
    rank = replace(create(RANK, **results), state=ComponentState.STARTING, deadline=1800.0, ready_at=None, pid=None)
    cause = component.find_failure(rank, snapshot(rank, create(RANKS[1], engine=NO_CPU)))
    assert (cause is None) if text is None else (text in str(cause) and cause.is_failure)


@pytest.mark.parametrize(("needs_worker", "awaited"), [(True, ["worker (failed)"]), (False, [])])
def test_only_a_rank_that_uses_the_worker_waits_for_it(needs_worker: bool, awaited: list[str]) -> None:
    rank = create(RANK)
    rank = replace(rank, spec=replace(rank.spec, starts_without=() if needs_worker else (Tier.CACHE,)))
    s = snapshot(rank, replace(create("worker"), state=ComponentState.FAILED))
    assert component.find_unready_dependencies(rank, s) == awaited


# Excuses


@pytest.mark.parametrize(("seconds", "reason"), [(719, WAITS), (720, HUNG)])
def test_a_worker_that_is_down_excuses_for_a_limited_time(seconds: float, reason: Reason) -> None:
    rank = create(RANK, uses_cache=True, progress=stalled(seconds), canary=missed(9))
    s = snapshot(rank, replace(create("worker"), state=ComponentState.FAILED))
    cause = component.find_health_problem(rank, s)
    assert cause.reason is reason
    assert ("restart after 720 s, since the worker is down" in cause.detail) is (reason is WAITS)


def test_a_sleeping_rank_is_known_on_all_nodes() -> None:
    assert has_sleeping_rank("serve", add_problem(cluster(), Reason.ASLEEP, interrupts="serve"))
    assert has_sleeping_rank("serve", cluster(None, create(RANK, sleep=ASLEEP)))
    woken = replace(create(RANK), state=ComponentState.UNHEALTHY, cause=Cause(Reason.ASLEEP, "is asleep"))
    assert not has_sleeping_rank("serve", add_problem(cluster(None, woken), WAITS, interrupts="serve"))


KILLED = Cause(Reason.KILLED, "was killed")
OTHER_GROUP = {
    "is ready": (record(nodes=("n2",), written_at=99.0), Phase.READY),
    "stops": (record(GroupState.STOPPING, 2, nodes=("n2",)), Phase.CLEAN),
    "starts": (record(nodes=("n2",)), Phase.STARTING),
    "has returned": (record(nodes=("n2",), cause=KILLED, written_at=10.0), Phase.READY),
}


@pytest.mark.parametrize(
    ("params", "other", "progress", "reason"),
    [
        ({"kv_targets": ("other",)}, "is ready", held(180), HUNG),
        ({"kv_targets": ("other",)}, "stops", held(539), WAITS),
        ({"kv_targets": ("other",)}, "starts", held(539), WAITS),
        ({"kv_targets": ("other",)}, "has returned", held(539), WAITS),
        ({"kv_targets": ("other",)}, "stops", held(540), HUNG),
        ({"kv_targets": ("other",)}, "stops", stalled(180), HUNG),
        ({"kv_sources": ("other",)}, "starts", stalled(539), WAITS),
        ({"kv_sources": ("other",)}, "has returned", stalled(180), HUNG),
        ({"kv_sources": ("other", "serve")}, "starts", stalled(180), HUNG),
        ({}, "stops", held(180), HUNG),
    ],
)
def test_prefill_and_decode_excuse_each_other(params, other, progress, reason) -> None:
    rank = create(RANK, progress=progress, canary=missed(9))
    checks = tuple(replace(check, params=PARAMS | params) for check in rank.spec.checks)
    rank, (other_record, phase) = replace(rank, spec=replace(rank.spec, checks=checks)), OTHER_GROUP[other]
    s = add_group(cluster(None, rank), "other", other_record)
    s = change_cluster(s, reports_by_group={**s.cluster.reports_by_group, "other": {"n2": PhaseReport(1, phase)}})
    assert component.find_health_problem(rank, s).reason is reason


@pytest.mark.parametrize(("seconds", "restarts"), [(mounts.MAX_EXCUSED_S - 1, False), (mounts.MAX_EXCUSED_S, True)])
def test_a_frozen_mount_excuses_for_a_limited_time(seconds: float, restarts: bool) -> None:
    rank = create(RANK, **CASES["silence at the limit"][0])
    s = snapshot(rank, mount_outages={"model": MountOutage("model", "/mnt", (RANK,), 100.0 - seconds)})
    assert (component.find_failure(rank, s) is not None) is restarts


# The router

SILENT = replace(create(RANK), state=ComponentState.UNHEALTHY, cause=Cause(WAITS, "answers nothing", component=RANK))


def test_a_rank_that_answers_nothing_ends_serving_before_its_restart() -> None:
    states = [get_status(s)["service"]["state"] for s in (cluster(), cluster(None, SILENT))]
    assert states == ["serving", "not-serving"]


@pytest.mark.parametrize(
    ("s", "green", "desired"),
    [
        (cluster(), Phase.READY, Desired.PRESENT),
        (cluster(None, SILENT), Phase.READY, Desired.ABSENT),
        (cluster(None, SILENT, **NO_ETCD), Phase.READY, Desired.ABSENT),
        (add_problem(cluster(), WAITS, interrupts="serve"), Phase.READY, Desired.ABSENT),
        (add_problem(cluster(), Reason.CHECK_WARNING), Phase.READY, Desired.PRESENT),
        (add_problem(cluster(None, SILENT), WAITS, interrupts="green"), Phase.READY, Desired.PRESENT),
        (cluster(None, SILENT), Phase.CLEAN, Desired.PRESENT),
    ],
)
def test_a_group_that_does_not_deliver_leaves_the_router_while_another_serves(s, green, desired) -> None:
    backend = Backend(RANKS[1], "serve", ME, Role.REGULAR, "http://n0:1", (ME,))
    found = evaluate_backends([backend], add_green(s, green, *BOTH))[backend.url]
    assert (found.state, found.substitutes) == (desired, ("green",) if desired is Desired.ABSENT else ())
