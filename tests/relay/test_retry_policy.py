"""The relay's pure rules: from a response to an outcome, a cause, a decision and a pause."""

import time
from collections import Counter
from email.utils import formatdate

import pytest

from tests.support.relay import create_state
from yrnode.relay.backoff import RequestBackoff, parse_retry_after
from yrnode.relay.failure_cause import AttemptFailure, ClusterHealth, FailureCause, find_failure_cause
from yrnode.relay.protocol.outcome import AttemptOutcome, classify_error, is_retriable
from yrnode.relay.rank_answers import RankAnswers, list_possible_ranks
from yrnode.relay.rank_choice import Target
from yrnode.relay.retry_budget import MAX_BURST, RetryBudget
from yrnode.relay.retry_policy import RetryHistory, decide_retry
from yrnode.relay.state_updates import StateUpdates

BLUE = Target("http://blue", "blue")
GREEN = Target("http://green", "green")
ROUTER = Target("http://router")


def format_error(message, code=500):
    return b'{"error":{"message":"%s","code":%d}}' % (message.encode(), code)


def test_which_statuses_are_retriable():
    assert list(filter(is_retriable, (200, 307, 400, 408, 429, 500, 501, 502, 503))) == [429, 500, 502, 503]


@pytest.mark.parametrize(
    ("status", "body", "behind_router", "direct"),
    [
        (500, format_error("cannot fetch EngineCore.png"), "RANK_ERROR", "RANK_ERROR"),
        (500, b"error sending request", "ROUTER_ERROR", "RANK_ERROR"),
        (500, format_error("EngineCore encountered an issue. See stack trace"), "ENGINE_DEAD", "ENGINE_DEAD"),
        (500, format_error("The server had an error while processing your request."), "ENGINE_DEAD", "ENGINE_DEAD"),
        (503, format_error("The engine is currently busy", 503), "BUSY", "BUSY"),
        (503, format_error("The engine has faulted", 503), "UNAVAILABLE", "UNAVAILABLE"),
        (503, b"No available workers", "UNAVAILABLE", "BUSY"),
        (429, b"", "BUSY", "BUSY"),
        (504, b"", "GATEWAY_TIMEOUT", "GATEWAY_TIMEOUT"),
    ],
)
def test_the_outcome_of_an_error(status, body, behind_router, direct):
    assert classify_error(status, body, is_direct=False).name == behind_router
    assert classify_error(status, body, is_direct=True).name == direct


@pytest.mark.parametrize(
    ("outcome", "health", "facts", "cause"),
    [
        ("UNAVAILABLE", "SERVING", {}, "OUTAGE"),
        ("BUSY", "SERVING", {}, "OVERLOAD"),
        ("BUSY", "SERVING", {"removal": "raised"}, "OVERLOAD"),
        ("RESET", "SERVING", {"removal": "raised"}, "CRASH"),
        ("RESET", "SERVING", {"removal": "hung"}, "HANG"),
        ("RESET", "SERVING", {"removal": "hung", "was_moved_for_hang": True}, "SECOND_HANG"),
        ("RESET", "SERVING", {"removal": "hung", "was_moved_for_hang": True, "has_progressed": True}, "HANG"),
        ("RESET", "SERVING", {"removal": "other", "was_moved_for_hang": True}, "INTERRUPTION"),
        ("RESET", "SERVING", {"removal": "lost"}, "INTERRUPTION"),
        ("RESET", "SERVING", {"has_progressed": True}, "INTERRUPTION"),
        ("RESET", "SERVING", {}, "UNEXPLAINED"),
        ("RESET", "IMPAIRED", {}, "POSSIBLE_FAULT"),
        ("RESET", "IMPAIRED", {"rank_answers": True}, "UNEXPLAINED"),
        ("RESET", "UNKNOWN", {"reached_rank": True}, "INTERRUPTION"),
        ("ENGINE_DEAD", "SERVING", {}, "INTERRUPTION"),
        ("ENGINE_DEAD", "IMPAIRED", {}, "OUTAGE"),
        ("ENGINE_DEAD", "UNKNOWN", {}, "CRASH"),
        ("RANK_ERROR", "SERVING", {}, "BAD_REQUEST"),
        ("RANK_ERROR", "SERVING", {"removal": "other"}, "INTERRUPTION"),
        ("RANK_ERROR", "IMPAIRED", {}, "POSSIBLE_FAULT"),
        ("RANK_ERROR", "IMPAIRED", {"rank_answers": True}, "BAD_REQUEST"),
        ("RANK_ERROR", "UNKNOWN", {}, "UNEXPLAINED"),
        ("RANK_ERROR", "UNKNOWN", {"rank_answers": True}, "BAD_REQUEST"),
        ("RANK_ERROR", "SERVING", {"may_be_failed_load": True}, "FAILED_LOAD"),
        ("RANK_ERROR", "SERVING", {"may_be_failed_load": True, "may_be_failed_transfer": True}, "FAILED_TRANSFER"),
        ("ROUTER_ERROR", "SERVING", {}, "UNEXPLAINED"),
        ("ROUTER_ERROR", "SERVING", {"rank_answers": True}, "BAD_REQUEST"),
        ("ROUTER_ERROR", "DOWN", {}, "OUTAGE"),
        ("ROUTER_ERROR", "UNKNOWN", {}, "POSSIBLE_FAULT"),
        ("REPLAY_REJECTED", "SERVING", {}, "INCOMPATIBLE_RANK"),
        ("REPLAY_REJECTED", "IMPAIRED", {}, "POSSIBLE_FAULT"),
        ("REPLAY_REJECTED", "SERVING", {"lacks_replica": True}, "POSSIBLE_FAULT"),
        ("IDLE_TIMEOUT", "SERVING", {"has_progressed": True}, "HANG"),
        ("ROUTER_TIMEOUT", "IMPAIRED", {}, "TIMEOUT"),
        ("IDLE_TIMEOUT", "UNKNOWN", {}, "TIMEOUT"),
        ("GATEWAY_TIMEOUT", "SERVING", {"removal": "lost"}, "INTERRUPTION"),
    ],
)
def test_the_cause_of_a_failure(outcome, health, facts, cause):
    assert find_failure_cause(AttemptFailure(AttemptOutcome[outcome], ClusterHealth[health], **facts)).name == cause


@pytest.mark.parametrize(
    ("cause", "earlier", "decision"),
    [
        ("OUTAGE", {"OUTAGE": 999}, "WAIT"),
        ("OVERLOAD", {"OVERLOAD": 999}, "WAIT"),
        ("CRASH", {"CRASH": 1, "HANG": 2}, "REPLAY"),
        ("CRASH", {"CRASH": 2}, "PASS_ON"),
        ("HANG", {"HANG": 1}, "REPLAY"),
        ("HANG", {"HANG": 2}, "PASS_ON"),
        ("INTERRUPTION", {"INTERRUPTION": 8}, "REPLAY"),
        ("INTERRUPTION", {"INTERRUPTION": 9}, "PASS_ON"),
        ("SECOND_HANG", {"HANG": 1}, "REFUSE"),
        ("TIMEOUT", {}, "REFUSE"),
        ("BAD_REQUEST", {"OVERLOAD": 9, "CRASH": 1}, "RETRY"),
        ("BAD_REQUEST", {"BAD_REQUEST": 1}, "PASS_ON"),
        ("BAD_REQUEST", {"POSSIBLE_FAULT": 1}, "PASS_ON"),
        ("BAD_REQUEST", {"FAILED_TRANSFER": 9}, "RETRY"),
        ("INCOMPATIBLE_RANK", {"INCOMPATIBLE_RANK": 8}, "RETRY"),
        ("INCOMPATIBLE_RANK", {"INCOMPATIBLE_RANK": 9}, "PASS_ON"),
        ("POSSIBLE_FAULT", {"POSSIBLE_FAULT": 999}, "RETRY"),
        ("UNEXPLAINED", {"UNEXPLAINED": 3}, "RETRY"),
        ("UNEXPLAINED", {"UNEXPLAINED": 4}, "PASS_ON"),
    ],
)
def test_the_decision_after_a_failure(cause, earlier, decision):
    history = RetryHistory(Counter({FailureCause[name]: count for name, count in earlier.items()}))

    def decide(**request):
        return decide_retry(FailureCause[cause], history, 0, **request).name

    assert decide(can_continue=True, has_error=True) == decision
    assert decide(can_continue=True, has_error=False) == decision.replace("PASS_ON", "REFUSE")
    assert decide(can_continue=False, has_error=False) == "REFUSE"
    assert decide(can_continue=False, has_error=True) == "PASS_ON"


@pytest.mark.parametrize(("crashes", "decision"), [(2, "REPLAY"), (3, "REFUSE")])
def test_a_request_of_a_batch_survives_one_more_crash(crashes, decision):
    history = RetryHistory(Counter({FailureCause.CRASH: crashes}), was_in_batch=True)
    assert decide_retry(FailureCause.CRASH, history, 0, can_continue=True, has_error=False).name == decision


@pytest.mark.parametrize(
    ("earlier", "now", "decision"),
    [
        ([("FAILED_TRANSFER", 0)] * 99, 59, "RETRY"),
        ([("FAILED_TRANSFER", 0)] * 4, 60, "REFUSE"),
        ([("FAILED_TRANSFER", 0)] * 9 + [("OVERLOAD", 20)], 60, "REFUSE"),
        ([("FAILED_TRANSFER", 0)] * 3, 999, "RETRY"),
        ([("FAILED_TRANSFER", 0)] * 9 + [("OUTAGE", 1)], 999, "RETRY"),
        ([("FAILED_TRANSFER", 0)] * 9 + [("OUTAGE", 1), ("FAILED_TRANSFER", 300)], 359, "RETRY"),
        ([("FAILED_TRANSFER", 0)] * 9 + [("OUTAGE", 1), ("FAILED_TRANSFER", 300)], 360, "REFUSE"),
    ],
)
def test_failed_transfers_are_retried_for_a_time_and_slow_ones_several_times(earlier, now, decision):
    history = RetryHistory()
    for cause, failed_at in earlier:
        history.record_failure(FailureCause[cause], failed_at)
    cause = FailureCause.FAILED_TRANSFER
    assert decide_retry(cause, history, now, can_continue=True, has_error=True).name == decision


def test_the_budget_grows_with_requests_and_time_and_serves_every_retry():
    budget = RetryBudget(processes=1, now=-1000)
    places = [budget.take_place(0) for _ in range(100)]

    def count_due(now):
        return sum(budget.is_due(place, now) for place in places)

    assert count_due(0) == MAX_BURST
    for _ in range(51):
        budget.record_request()
    assert count_due(0) == MAX_BURST + 10
    assert count_due(2) == MAX_BURST + 20
    budget.leave_place(places[0])
    budget.leave_place(places[-1])
    assert count_due(2) == MAX_BURST + 21
    budget.record_successful_retry()
    assert count_due(2) == MAX_BURST + 22
    assert count_due(20) == 100


def test_the_backoff_grows_for_each_target_and_has_jitter():
    backoff = RequestBackoff()
    backoff.record_failure(GREEN, 0, now=0)
    pauses = [backoff.record_failure(BLUE, 0, now=0) for _ in range(20)]
    assert pauses[0] <= 0.1
    assert len({pause for pause in pauses[10:] if 2 <= pause <= 4}) == 10
    assert backoff.record_failure(GREEN, 10, now=0) <= 0.2
    assert backoff.failed_targets == [BLUE, GREEN]
    assert [backoff.is_open(BLUE, 1), backoff.is_open(GREEN, 9.9), backoff.is_open(GREEN, 15)] == [True, False, True]


@pytest.mark.parametrize(
    ("header", "seconds"), [("3", 3), ("0.5", 0.5), ("inf", 60), ("", 0), ("-1", 0), ("nan", 0), ("at 5:00", 0)]
)
def test_retry_after(header, seconds):
    assert parse_retry_after(header) == seconds


def test_retry_after_as_a_date():
    assert [parse_retry_after(formatdate(time.time() + ahead, usegmt=True)) for ahead in (-5, 9999)] == [0, 60]


@pytest.mark.parametrize(
    ("model", "has_fault", "health"),
    [("a", False, "SERVING"), ("a", True, "IMPAIRED"), ("b", False, "DOWN"), ("", False, "IMPAIRED")],
)
def test_the_outage_of_one_model_does_not_explain_the_errors_of_another(model, has_fault, health):
    updates = StateUpdates()
    models = {"blue": ["a"], "green": ["b"]}
    updates.update(create_state(groups=["blue"], models=models, faulty_groups=["blue"] if has_fault else []))
    assert (updates.get_health(model).name, updates.lacks_replica(model)) == (health, model == "b")


def test_behind_a_router_every_possible_rank_must_have_answered():
    state = {"groups": ["blue", "green"], "backends": [{"url": r.url, "group": r.group} for r in (BLUE, GREEN)]}
    either = list_possible_ranks(ROUTER, "", state)
    answers = RankAnswers()
    answers.record_answer(either, sent_at=5)
    answers.record_answer(list_possible_ranks(ROUTER, "blue", state), sent_at=5)
    assert answers.have_all_answered([BLUE.url], since=4)
    assert not answers.have_all_answered(either, since=4)
    answers.record_answer(list_possible_ranks(GREEN, "", None), sent_at=5)
    assert answers.have_all_answered(either, since=4)
    assert not answers.have_all_answered(either, since=6)
    assert not answers.have_all_answered(list_possible_ranks(ROUTER, "blue", state | {"has_stages": True}), since=4)
