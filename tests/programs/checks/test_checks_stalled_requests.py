"""What the reports of a rank excuse, and when they blame it."""

import json
import math
import time

import pytest

from yrnode.injected.middleware.stalls import REPORT_PREFIX, Obstacle, StalledRequest
from yrnode.model.check_result import fail, ok
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.stalled_requests import StallHistory, compute_request_limits, exchange_stall_files

LIMITS = compute_request_limits(180, 480)
ONCE = [(0, 180)]
TWICE = [(0, 180), (184, 364)]
AGAIN_AND_AGAIN = [(at, at + 180) for at in range(0, 2000, 184)]
IMPATIENT = [(at, at + 30) for at in range(0, 2000, 34)]


def run_checks(bodies, attempts, obstacle=Obstacle.LOST_TRANSFER, *, direct=0, served_until=0, works_until=0):
    """Return the results by their time. Each letter of `bodies` is a request that stalls during all `attempts`."""
    history = StallHistory()
    results = {}
    for now in range(0, 2000, 2):
        ages = [now - begin for begin, end in attempts if begin <= now < end]
        requests = [StalledRequest(body, f"id-{body}", obstacle, age) for body in bodies for age in ages]
        engine = EngineActivity(client_requests=len(requests) + direct)
        engine.client_success_at = min(now, served_until)
        engine.worked_for_clients_at = min(now, works_until)
        history.add_report(requests, LIMITS, [engine], now)
        result = fail("stuck", backlog_s=now) if engine.client_requests and now > served_until else ok("fine")
        results[now] = history.extend_result(result, [engine], now)
    return results


@pytest.mark.parametrize(
    ("bodies", "attempts", "others", "blamed_at"),
    [
        pytest.param("abc", ONCE, {}, None, id="the repetitions succeed on another rank"),
        pytest.param("abc", [(0, 180), (300, 480)], {}, None, id="that happens twice"),
        pytest.param("abc", TWICE, {}, 360, id="the repetitions are stuck too"),
        pytest.param("abc", TWICE, {"works_until": 200}, 360, id="after they have computed their prompts"),
        pytest.param("abc", IMPATIENT, {}, 360, id="all clients leave before the limit"),
        pytest.param("aaa", AGAIN_AND_AGAIN, {}, None, id="copies of one request"),
        pytest.param("abc", AGAIN_AND_AGAIN, {"served_until": math.inf}, None, id="others are served"),
        pytest.param("abc", AGAIN_AND_AGAIN, {"works_until": math.inf}, None, id="another gets a long response"),
        pytest.param("abc", [(0, 470)], {"obstacle": Obstacle.TRANSFER}, None, id="slow transfers"),
        pytest.param("abc", [(0, 700)], {"obstacle": Obstacle.LOAD}, None, id="slow loads"),
        pytest.param("abc", IMPATIENT, {"obstacle": Obstacle.TRANSFER}, 960, id="no transfer ever ends"),
    ],
)
def test_when_the_rank_is_to_blame(bodies, attempts, others, blamed_at):
    facts = {now: result.measurements for now, result in run_checks(bodies, attempts, **others).items()}
    assert next((now for now in facts if "stuck_again_s" in facts[now]), None) == blamed_at
    assert all(each["unreported_s"] == 0 for each in facts.values() if "backlog_s" in each)


@pytest.mark.parametrize(
    ("bodies", "attempts", "served_until", "flagged_at"),
    [
        pytest.param("ab", [(at, 2000) for at in range(0, 20, 2)], 0, 12, id="steady arrivals"),
        pytest.param("abc", [(at, at + 8) for at in range(0, 100, 8)], 0, 14, id="clients that give up and retry"),
        pytest.param("abcdefgh", [(0, 700)], 0, None, id="slow loads that began together"),
        pytest.param("abc", [(0, 180), (40, 220)], 60, None, id="others were served after them"),
        pytest.param("aaa", AGAIN_AND_AGAIN, 0, None, id="copies of one request"),
    ],
)
def test_a_rank_that_stalls_new_requests_too_is_not_excused(bodies, attempts, served_until, flagged_at):
    results = run_checks(bodies, attempts, Obstacle.LOAD, served_until=served_until)
    assert next((now for now in results if "stalls_new_requests" in results[now].measurements), None) == flagged_at


def test_the_idle_time_of_an_engine_does_not_count_against_it():
    history = StallHistory()
    busy, idle = engines = [EngineActivity(client_requests=1), EngineActivity()]
    for now in range(0, 1200, 2):
        busy.client_success_at = busy.worked_for_clients_at = now
        idle.client_requests = int(now >= 1100)
        history.add_report([StalledRequest(str(now), "id", Obstacle.TRANSFER, 1)], LIMITS, engines, now)
        assert history.extend_result(ok("fine"), engines, now) == ok("fine")


@pytest.mark.parametrize("bodies", ["", "abc"])
def test_requests_that_the_rank_does_not_report_are_not_excused(bodies):
    assert run_checks(bodies, TWICE, direct=2)[200].measurements == {"backlog_s": 200}


def test_stuck_requests_are_named_while_others_are_served_but_slow_ones_are_not():
    assert run_checks("ab", ONCE, served_until=math.inf)[20] == fail(
        "2 requests are waiting for KV blocks that prefill no longer holds (20 s); "
        "the relay repeats a request once, after at most 180 s; oldest: id-a, id-b"
    )
    assert run_checks("ab", ONCE, Obstacle.TRANSFER, served_until=math.inf)[20] == ok("fine")


def test_a_transfer_gets_at_least_the_timeout_of_its_connector():
    assert compute_request_limits(180, 3000)[Obstacle.TRANSFER] == 3000


def test_old_and_broken_reports_are_ignored(tmp_path):
    now = time.monotonic()
    row = ["a", "id", "SKIPPED", 3]
    reports = [[now, [row]], [now - 60, [row]], [now, [["a", "id", "NEW", 3]]], [now, [1]], ["x", []], None]
    for number, text in enumerate([*map(json.dumps, reports), "", "[" * 100_000]):
        (tmp_path / f"{REPORT_PREFIX}{number}").write_text(text)
    assert exchange_stall_files(tmp_path, LIMITS) == [StalledRequest("a", "id", Obstacle.SKIPPED, 3)]
    assert exchange_stall_files(tmp_path / "missing", LIMITS) == []
