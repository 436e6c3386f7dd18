"""The week counts a lost request against the right step, and finds each kind of missed target."""

from dataclasses import replace

import pytest

from bench.week import evaluation
from bench.week.record import Headline, Outcome, Request, Step, Week
from bench.week.report import format_report

FAULT_AT = 110.0


def create_week(*lost, duration_s=0.5):
    """200 s with four requests a second. Those that are sent in the `lost` ranges fail."""
    steps = [Step("reboot", 0.0, 100.0), Step("power off", 100.0, 200.0, FAULT_AT, 3.0)]
    times = [number / 4 for number in range(801)]
    outcomes = [Outcome.FAILED if any(a <= at < b for a, b in lost) else Outcome.ANSWERED for at in times]
    return Week(steps, [Request(at, at + duration_s, o, "reset") for at, o in zip(times, outcomes, strict=True)])


def list_missed(week):
    return list(evaluation.list_missed_targets(week))


def test_a_request_without_a_connection_is_never_excused():
    week = create_week((112, 112.75), (50, 50.25))
    assert list_missed(week) == [
        "reboot: 1 more requests lost; the first after 50.0 s: reset",
        "power off: 3 more requests lost; the first after 2.0 s: reset",
    ]


def test_a_long_request_of_the_previous_step_counts_for_the_fault_that_has_ended_it():
    week = create_week((99, 99.25), duration_s=20)
    week.steps[1].dead_ports = (40001,)
    week.requests = [replace(request, port=40001) for request in week.requests]
    assert [len(evaluation.list_lost_requests(week, step)) for step in week.steps] == [0, 1]
    assert list_missed(week) == []


@pytest.mark.parametrize(
    ("sent_at", "ended_at", "port", "is_missed"),
    [
        pytest.param(109, 229, 40001, False, id="a stream of the dead relay"),
        pytest.param(118, 119, 40001, False, id="an idle connection to it"),
        pytest.param(109, 111, 40002, True, id="a stream of the other relay"),
        pytest.param(111, 112, 0, True, id="a new connection"),
        pytest.param(105, 106, 40001, True, id="before the power-off"),
        pytest.param(210, 211, 40001, True, id="a later connection from the same port"),
    ],
)
def test_behind_a_relay_only_the_connections_of_a_dead_one_may_lose_requests(sent_at, ended_at, port, is_missed):
    week = create_week()
    week.steps[1].dead_ports = (40001,)
    week.requests.append(Request(sent_at, ended_at, Outcome.CUT, port=port))
    assert bool(list_missed(week)) == is_missed
    assert "requests: 1 of 802 lost" in format_report(week)


@pytest.mark.parametrize(
    ("dead", "total", "is_missed"), [(6, 6, False), (3, 6, False), (3, 7, True), (0, 6, True), (0, 0, True)]
)
def test_the_dead_relay_must_have_had_half_of_the_connections(dead, total, is_missed):
    week = create_week()
    week.steps[1].dead_ports = tuple(range(dead))
    evaluation.record_connection_share(week.steps[1], set(range(total)))
    assert bool(list_missed(week)) == is_missed
    assert f"the relay had {dead} of the client's {total} connections" in format_report(week)


def test_single_failures_are_no_outage():
    week = create_week((20, 20.75), (110, 113), (199, 201))
    assert evaluation.list_outages(week.requests) == [(110, 113), (199, 200)]
    assert evaluation.compute_availability(week.requests) == pytest.approx(98.0)


@pytest.mark.parametrize(("figures", "count"), [((98.5, 98.5), 0), ((98.5, 98.6), 1)])
def test_availability_must_be_equal_on_all_nodes(figures, count):
    week = create_week()
    week.availability = dict(zip(("n1", "n2"), figures, strict=True))
    assert len(list_missed(week)) == count


@pytest.mark.parametrize(
    ("messages", "has_partition", "missed"),
    [
        ([(120, "reduced"), (155, "serving")], False, []),
        ([(130, "reduced"), (155, "serving")], False, ["power off: slack got reduced after 20 s"]),
        ([(120, "reduced")], False, ["power off: slack got serving after inf s"]),
        ([(120, "reduced"), (121, "reduced"), (155, "serving")], False, ["power off: slack got reduced 2 times"]),
        ([(120, "reduced"), (121, "reduced"), (155, "serving")], True, []),
    ],
)
def test_each_lasting_change_needs_one_message_in_time(messages, has_partition, missed):
    week = create_week()
    week.steps[1].has_partition = has_partition
    changes = ((10, "reduced"), (12, "serving"), (110, "reduced"), (115, "reduced"), (150, "serving"))
    week.headlines = [Headline(*change) for change in changes]
    week.messages = {"slack": [Headline(*message) for message in messages]}
    assert list_missed(week) == missed


@pytest.mark.parametrize(
    ("has_rollout", "last_message_at", "missed"),
    [(True, 155, []), (True, 170, ["serving after 20 s"]), (False, 155, ["serving after 35 s"])],
)
def test_no_message_is_due_between_the_targets_of_a_rollout(has_rollout, last_message_at, missed):
    week = create_week()
    week.steps[1].has_rollout = has_rollout
    changes = ((104, "reduced"), (120, "serving"), (140, "reduced"), (150, "serving"))
    week.headlines = [Headline(*change) for change in changes]
    week.messages = {"slack": [Headline(110, "reduced"), Headline(last_message_at, "serving")]}
    assert [text.partition(" got ")[2] for text in list_missed(week)] == missed


def test_the_report_has_a_row_for_each_step_and_names_what_is_missed():
    week = create_week((110, 114))
    week.steps[0].problems.append("worker was restarted")
    week.requests += [Request(50.1, 57.1, Outcome.ANSWERED), Request(110.1, 140.1, Outcome.CUT)]
    report = format_report(week)
    assert "| reboot | 0 | 0 |  | 7 s |  |\n| power off | 16 | 1 | 3.8 s | 0 s |  |" in report
    assert "MISSED reboot: worker was restarted" in report
