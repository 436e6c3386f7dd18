"""When the traffic check of a rollout ends, and what follows from the relays' evidence."""

from dataclasses import asdict, replace

import pytest

from yrnode.deploy import traffic_polling as watch
from yrnode.model.traffic_check import (
    NewError,
    RelayEvidence,
    ResponseChange,
    TrafficCheck,
    TrafficCheckOptions,
    TrafficEvidence,
)
from yrnode.policy.revisions.traffic_check import ENOUGH_REQUESTS, MIN_WATCH_S, WatchedGroup, evaluate_traffic

BLUE = WatchedGroup("blue", ("green",))
ALONE = WatchedGroup("blue", ())
BUSY = TrafficEvidence(ENOUGH_REQUESTS, quiet_s=0.0, has_baseline=True)
SLOW = ResponseChange("is slow", is_clear=True, is_slowness=True)
EMPTY = ResponseChange("is empty", is_clear=True)
VAGUE = ResponseChange("may be slow", is_slowness=True)
ERRORS, ALL = TrafficCheck.ERRORS, TrafficCheck.ALL
TIMEOUT_S = TrafficCheckOptions().timeout_s


def fail(requests):
    return {"errors": (NewError("status 400", "green", tuple(requests)),)}


def evaluate(*parts, watched_s=MIN_WATCH_S, check=ERRORS, group=BLUE):
    """A part is the fields in which a relay's evidence differs from `BUSY`, or the problem of a relay."""
    relays = [
        RelayEvidence(f"n{number}", {}, part)
        if isinstance(part, str)
        else RelayEvidence(f"n{number}", {"blue": replace(BUSY, **part)})
        for number, part in enumerate(parts)
    ]
    return evaluate_traffic(group, relays, TrafficCheckOptions(check), watched_s)


def classify(result):
    if result is None:
        return "wait"
    if result.failure:
        return "roll back"
    if result.warnings:
        return "ask" if result.needs_confirmation else "report"
    return "go on"


@pytest.mark.parametrize(
    ("evidence", "watched_s", "with_errors", "with_all"),
    [
        ({"requests": 0, "quiet_s": None}, 0, "go on", "go on"),
        ({"requests": 0, "quiet_s": 11}, 0, "go on", "go on"),
        ({"requests": 0, "quiet_s": 5}, 0, "wait", "wait"),
        ({}, MIN_WATCH_S, "go on", "go on"),
        ({}, 2, "wait", "wait"),
        ({"requests": 100}, 50, "wait", "wait"),
        ({"requests": 100}, TIMEOUT_S, "go on", "go on"),
        ({"requests": 3, **fail("abc")}, 0, "roll back", "roll back"),
        (fail("ab"), 50, "wait", "wait"),
        (fail("ab"), TIMEOUT_S, "ask", "ask"),
        (fail("aaaa"), TIMEOUT_S, "ask", "roll back"),
        ({"pending_requests": 1}, TIMEOUT_S, "wait", "wait"),
        ({"pending_requests": 1}, 10 * TIMEOUT_S, "ask", "ask"),
        ({"pending_requests": 1, **fail("abc")}, 0, "roll back", "roll back"),
        ({"changes": (SLOW,)}, 50, "wait", "wait"),
        ({"changes": (SLOW,)}, TIMEOUT_S, "ask", "roll back"),
        ({"changes": (VAGUE,)}, TIMEOUT_S, "ask", "ask"),
        ({"changes": (EMPTY,)}, 20, "ask", "roll back"),
        ({"exceeded_limits": ("max-model-len",)}, MIN_WATCH_S, "go on", "go on"),
    ],
)
def test_the_decision(evidence, watched_s, with_errors, with_all):
    decisions = [classify(evaluate(evidence, watched_s=watched_s, check=check)) for check in (ERRORS, ALL)]
    assert decisions == [with_errors, with_all]


def test_after_a_long_restart_a_short_pause_is_not_idleness():
    group = replace(BLUE, restart_s=600)
    assert classify(evaluate({"requests": 0, "quiet_s": 30}, watched_s=0, group=group)) == "wait"
    assert classify(evaluate({"requests": 0, "quiet_s": 61}, watched_s=0, group=group)) == "go on"


def test_a_change_against_the_time_before_is_only_reported():
    assert classify(evaluate({"changes": (EMPTY,)}, check=ALL, group=ALONE)) == "report"
    result = evaluate({"requests": 0, "has_baseline": False}, watched_s=0, group=ALONE)
    assert result.summary == "nothing was compared: there is no old replica, and no earlier request"


@pytest.mark.parametrize(
    ("group", "evidence", "expected"),
    [
        (BLUE, {"requests": 0}, "go on"),
        (BLUE, {"changes": (SLOW,)}, "go on"),
        (BLUE, fail("abc"), "roll back"),
        (ALONE, {"changes": (EMPTY,)}, "report"),
    ],
)
def test_the_replica_of_an_earlier_step_causes_no_wait_and_no_second_question(group, evidence, expected):
    assert classify(evaluate(evidence, watched_s=0, group=replace(group, is_earlier=True))) == expected


def test_the_errors_of_several_relays_add_up():
    assert evaluate(fail("ab"), "it is down", fail("c")).failure == (
        "fails 3 different requests that green completes, with status 400; "
        "if this is intended, use --traffic-check off"
    )


@pytest.mark.parametrize(
    ("parts", "summary"),
    [
        ([], "nothing was compared: the router has no relay"),
        (["it is old"], "nothing was compared: the records of n0 cannot be read (it is old)"),
        ([{"requests": 0, "quiet_s": None}], "nothing was compared: it got no requests"),
        ([{"requests": 0}], "nothing was compared: no request to it has ended"),
        ([{}, {}], "compared 600 requests with green: no difference"),
        ([{}, "down"], "compared 300 requests with green: no difference; the records of n1 cannot be read (down)"),
    ],
)
def test_the_summary_names_what_was_not_compared(parts, summary):
    assert evaluate(*parts, watched_s=TIMEOUT_S).summary == summary


def test_the_watch_counts_from_its_beginning_and_outlasts_a_missed_response(monkeypatch):
    monkeypatch.setattr(watch, "POLL_PERIOD_S", 0)
    responses = [
        RelayEvidence("", {}, "timeout", is_transient=True),
        RelayEvidence("n0", {"blue": replace(BUSY, requests=1000)}),
        RelayEvidence("n0", {}, "timeout", is_transient=True),
        RelayEvidence("n0", {"blue": replace(BUSY, requests=1007, quiet_s=99)}),
    ]
    lines = []
    [result] = watch.watch_traffic([BLUE], TrafficCheckOptions(), lambda _: [asdict(responses.pop(0))], lines.append)
    assert lines == ["blue: watching the requests for up to 1 min"]
    assert result.summary == "compared 7 requests with green: no difference"


@pytest.mark.parametrize("standby", [[], [RelayEvidence("n1", {"blue": TrafficEvidence(has_baseline=True)})]])
@pytest.mark.parametrize(
    ("is_transient", "watched_s", "check", "expected"),
    [
        (True, 0, ERRORS, "wait"),
        (True, TIMEOUT_S, ERRORS, "ask"),
        (False, 0, ERRORS, "go on"),
        (False, 0, ALL, "ask"),
    ],
)
def test_a_relay_that_cannot_be_read(standby, is_transient, watched_s, check, expected):
    relays = [RelayEvidence("n0", {}, "no response", is_transient), *standby]
    assert classify(evaluate_traffic(BLUE, relays, TrafficCheckOptions(check), watched_s)) == expected


@pytest.mark.parametrize(
    ("evidence", "watched_s", "expected"),
    [
        ({"requests": 0, "quiet_s": None}, 0, "go on"),
        ({"requests": 5}, 2, "wait"),
        ({"requests": 5}, MIN_WATCH_S, "go on"),
        ({"changes": (EMPTY,)}, 2, "report"),
    ],
)
def test_the_last_replica_is_watched_briefly(evidence, watched_s, expected):
    group = replace(ALONE, is_last=True)
    assert classify(evaluate(evidence, watched_s=watched_s, check=ALL, group=group)) == expected
