"""What the records show against blue, which a rollout has updated in its generation 2. Green is its replica."""

import itertools
from dataclasses import replace

import pytest

from tests.policy.test_response_comparison import cut_to
from tests.support.simulated_replicas import Replica, SimulatedReplicas
from yrnode.policy.revisions import traffic_evidence
from yrnode.policy.revisions.traffic_evidence import GroupUpdate, RelayRecords
from yrnode.policy.routing.recent_requests import KEPT_RECORDS, RecentRequests, RunningRequests, SampledRequest
from yrnode.relay.protocol.request_record import COMPLETED, REJECTED, AttemptRecord, RequestRecord

STARTED_AT = 1100.0
TOOLS = {"enable-auto-tool-choice": True, "tool-call-parser": "hermes"}
LONG, SHORT = {"max-model-len": 32768}, {"max-model-len": 4096}
GREEN = AttemptRecord(group="green", generation=1, outcome=COMPLETED, status=200)
BLUE = replace(GREEN, group="blue", generation=2)
_NUMBERS = itertools.count(1)


def describe_update(before=None, after=None, green=None):
    """Without `green`, it has the settings that blue had before."""
    before = before or {}
    replicas = {"green": before if green is None else green}
    return GroupUpdate("blue", STARTED_AT, before, after or {}, replicas, {"blue": 2, "green": 1, "red": 2})


def find_evidence(update, requests, now=STARTED_AT):
    return traffic_evidence.find_evidence(update, RelayRecords(requests, RunningRequests()), now)


def reject(error="", attempt=BLUE, status=400):
    return replace(attempt, outcome=REJECTED, status=status, error=error)


def crash(outcome="rank_error", attempt=BLUE):
    return replace(attempt, outcome=outcome, status=500)


def send(*attempts, count=3, at=STARTED_AT + 3, pause_s=1.0, model=""):
    """Return different requests with these attempts. The last one arrives `at` this time."""
    fields = {"is_inference": True, "model": model, "outcome": attempts[-1].outcome, "attempts": list(attempts)}
    return [
        SampledRequest(RequestRecord("id", at - left * pause_s, "client", conversation=next(_NUMBERS), **fields), at)
        for left in reversed(range(count))
    ]


def send_before(*attempts, count=3):
    return send(replace(attempts[0], generation=1), *attempts[1:], count=count, at=STARTED_AT - 1)


def count_errors(update, requests):
    return sum(len(set(error.requests)) for error in find_evidence(update, requests, STARTED_AT).errors)


@pytest.mark.parametrize(
    ("error", "before", "after", "green", "count"),
    [
        ("tool_calls", TOOLS, {}, None, 3),
        ("tool_calls", TOOLS, {}, {**TOOLS, "tool-call-parser": "other", "max-num-seqs": 4}, 3),
        ("tool_calls", {}, {"seed": 1}, TOOLS, 0),
        ("context_length", LONG, SHORT, None, 0),
        ("context_length", {}, SHORT, None, 0),
        ("context_length", SHORT, {**SHORT, "seed": 1}, LONG, 0),
        ("context_length", LONG, {}, None, 3),
        ("context_length", SHORT, {"max-model-len": "32k"}, None, 3),
        ("context_length", LONG, {"max-model-len": "auto"}, None, 3),
        ("context_length", {}, {"gpu-memory-utilization": 0.5}, None, 3),
        ("tool_calls", TOOLS | LONG, SHORT, None, 3),
        ("", {}, {"seed": 1}, None, 3),
        ("", {}, {}, TOOLS, 0),
    ],
)
def test_which_rejections_are_due_to_the_update(error, before, after, green, count):
    assert count_errors(describe_update(before, after, green), send(reject(error), GREEN)) == count


def test_between_unequal_replicas_an_unknown_error_counts_only_if_it_is_new():
    update = describe_update(green=TOOLS)
    rejected = send(reject(), GREEN)
    assert count_errors(update, send_before(BLUE) + rejected) == 3
    assert count_errors(update, send_before(reject(), GREEN) + rejected) == 0


@pytest.mark.parametrize(
    ("requests", "count"),
    [
        (send(reject(), reject(attempt=GREEN)), 0),
        (send(reject(), replace(BLUE, group="red")), 0),
        (send(reject(attempt=GREEN), BLUE), 0),
        (send_before(reject(), GREEN), 0),
        (send(crash(), GREEN), 3),
        (send(crash(), crash(), GREEN), 3),
        (send(crash(), BLUE), 0),
        (send(crash(), crash(attempt=GREEN)), 0),
        (send(crash(), GREEN) + send(crash(attempt=GREEN), BLUE, count=1), 0),
        (send(crash(), GREEN) + send(crash(attempt=GREEN), crash(), count=1), 3),
        (send(crash("engine_dead"), GREEN), 0),
        (send(crash("busy"), GREEN), 0),
    ],
)
def test_only_an_old_replica_that_completes_the_request_is_evidence(requests, count):
    assert count_errors(describe_update(), requests) == count


OLD_ERROR = (reject(attempt=GREEN), BLUE)
NO_MODEL = (reject("unknown_model", status=404), GREEN)
UNEQUAL = describe_update(green=TOOLS)
RULES = {
    "the old replica has more": (None, send(reject(), GREEN) + send(*OLD_ERROR, count=20), 0, ""),
    "the lead is small": (None, send(reject(), GREEN, count=9) + send(*OLD_ERROR), 0, "3 had this error too"),
    "the old one has another error": (None, send(reject("tool_calls"), GREEN) + send(*OLD_ERROR, count=20), 3, ""),
    "one hiccup": (None, send(crash(), GREEN, count=9, pause_s=0), 1, ""),
    "one old 500": (None, send(crash(), GREEN, count=40) + send(crash(attempt=GREEN), BLUE, count=1), 40, ""),
    "one earlier 400": (UNEQUAL, send_before(reject(), GREEN, count=1) + send(reject(), GREEN, count=40), 40, ""),
    "no past": (UNEQUAL, send(reject(), GREEN), 0, "differs in enable-auto-tool-choice"),
    "another capacity": (replace(describe_update(), was_as_fast=False), send(reject(), GREEN), 3, ""),
    "a lost adapter": (None, send(*NO_MODEL, model="sql"), 0, "dropped the LoRA adapters"),
    "a lost model": (replace(describe_update(), models=["m"]), send(*NO_MODEL, model="m"), 3, ""),
    "not compared": (None, send(reject(status=401)) + send(BLUE) + send(GREEN), 0, "3 of its latest 6 requests"),
    "not compared, on both": (None, send(reject()) + send(reject(attempt=GREEN)), 0, ""),
    "not compared, as before": (None, send_before(reject()) + send(reject()) + send(GREEN), 0, ""),
    "invalid for both": (None, send(reject(), reject(attempt=GREEN)) + send(GREEN), 0, ""),
    "the replica has the change": (
        describe_update(TOOLS, green={}),
        send_before(BLUE) + send(reject("tool_calls"), reject("tool_calls", GREEN)),
        0,
        "none of 3 before the update",
    ),
}


@pytest.mark.parametrize(("update", "requests", "proof", "warning"), RULES.values(), ids=RULES)
def test_an_error_is_proof_or_a_warning_or_usual(update, requests, proof, warning):
    update = update or describe_update()
    assert count_errors(update, requests) == proof
    changes = find_evidence(update, requests).changes
    assert [warning in change.text for change in changes] == ([True] if warning else [])
    assert not any(change.is_clear for change in changes if "before the update" not in change.text)


def test_the_errors_of_prefill():
    through_blue, through_green = (replace(GREEN, group="decode", prefill=f"rank/{n}/0") for n in ("blue", "green"))
    assert count_errors(describe_update(), send(reject(), through_green)) == 3
    assert count_errors(describe_update(), send(crash(attempt=through_blue), through_green)) == 3
    assert count_errors(describe_update(), send_before(crash(attempt=through_blue), through_green)) == 0


def test_only_requests_for_the_same_model_end_idleness():
    assert find_evidence(describe_update(), send(replace(GREEN, group="other")), STARTED_AT + 5).quiet_s is None
    assert find_evidence(describe_update(), send(GREEN), STARTED_AT + 5).quiet_s == 2


def test_without_a_replica_only_new_errors_are_reported():
    update = replace(describe_update(TOOLS), old_replicas={})
    earlier = send_before(BLUE) + send_before(reject())
    evidence = find_evidence(update, earlier + send(reject()) + send(reject("tool_calls")), STARTED_AT)
    assert evidence.errors == ()
    [change] = evidence.changes
    assert change.text.startswith(
        "fails 3 of its latest 6 requests, but none of 6 before the update, with status 400"
    )
    assert not find_evidence(update, send(reject("tool_calls")), STARTED_AT).has_baseline


def simulate(before, after, later=None):
    """Return the window of the records. The arguments are fields of the simulated blue in each of three phases."""
    blue = Replica("blue", **before)
    replicas = SimulatedReplicas(1, blue, Replica("green"))
    replicas.add_arrivals(2, lambda: replicas.create_prompt(500))
    replicas.run(100)
    vars(blue).update(generation=2, **after)
    replicas.run(100)
    if later:
        vars(blue).update(later)
        replicas.run(100)
    recent = RecentRequests()
    recent.add((SampledRequest(record, record.time) for record in replicas.records), replicas.now)
    return recent.list_since(0)


@pytest.mark.parametrize(
    ("before", "after", "update", "is_found"),
    [
        ({}, {}, describe_update(), False),
        ({}, {"decode_slowdown": 8}, describe_update(), True),
        ({}, {"decode_slowdown": 8}, describe_update(green=TOOLS), True),
        ({}, {"decode_slowdown": 8}, replace(describe_update(), old_replicas={}), True),
        ({"decode_slowdown": 8}, {}, describe_update(), False),
        ({"decode_slowdown": 8}, {}, describe_update(green=TOOLS), False),
    ],
)
def test_a_replica_that_was_slower_before_is_not_blamed(before, after, update, is_found):
    changes = find_evidence(update, simulate(before, after), STARTED_AT).changes
    assert any(change.is_clear and "TPOT" in change.text for change in changes) == is_found
    assert bool(changes) == is_found


@pytest.mark.parametrize(("before", "after", "is_clear"), [(LONG, SHORT, False), (SHORT, LONG, True)])
def test_only_a_lower_limit_excuses_truncated_responses(before, after, is_clear):
    changes = find_evidence(describe_update(before, after), simulate({}, {"spoil": cut_to(5, "length")})).changes
    assert [change.is_clear for change in changes if "truncated" in change.text] == [is_clear]


def test_the_responses_of_an_earlier_step_are_not_compared_again():
    update = replace(describe_update(), reads_only_errors=True)
    evidence = find_evidence(update, simulate({}, {"decode_slowdown": 8}) + send(reject(), GREEN))
    assert (len(evidence.errors), evidence.changes) == (1, ())


def test_a_slow_start_that_has_ended_is_not_reported():
    requests = simulate({}, {"decode_slowdown": 8}, {"decode_slowdown": 1})
    assert find_evidence(describe_update(), requests, STARTED_AT).changes == ()


def test_the_window_keeps_the_previous_generation_and_counts_all_requests():
    recent = RecentRequests()
    for generation in (1, 2, 3):
        recent.add(send(replace(BLUE, generation=generation), count=KEPT_RECORDS + 1), STARTED_AT)
    generations = [request.record.attempts[0].generation for request in recent.list_since(0)]
    assert generations == [2] * KEPT_RECORDS + [3] * KEPT_RECORDS
    assert recent.counts == {"blue": 3 * (KEPT_RECORDS + 1)}


def test_at_a_high_rate_the_window_still_covers_a_minute():
    recent = RecentRequests()
    for second in range(100):
        recent.add(send(BLUE, count=32, at=STARTED_AT + second), STARTED_AT + second)
    kept = recent.list_since(0)
    assert len(kept) == KEPT_RECORDS
    assert len({request.ended_at for request in kept}) >= 60
    assert sum(request.weight for request in kept if request.ended_at == STARTED_AT + 70) == 32
