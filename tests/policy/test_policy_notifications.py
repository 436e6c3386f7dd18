"""Which node sends notifications, when a message is due, and which changes of the status are worth one."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, add_health, add_problem, cluster, fault, lose, starting
from tests.policy.snapshots import record
from tests.policy.test_policy_replicas import fail_probes
from yrnode.explain.incidents.overview import build_overview
from yrnode.features.notifications import decisions as policy
from yrnode.features.notifications import situation
from yrnode.features.notifications.records import (
    ALL_CLEAR,
    Delivery,
    DeliveryLog,
    SenderContact,
    SenderReport,
    SenderTerm,
    Situation,
)
from yrnode.features.notifications.situation import SituationWatch, read_situation, update_watch
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Connection
from yrnode.model.group import GroupState
from yrnode.model.incident import NodeTime, Problem
from yrnode.model.layout import RouterLayout
from yrnode.model.traffic_check import TrafficCheckOptions

SENDERS = ("a", "b", "c", "d", "e")
DOWN = Situation("not-serving")
UNKNOWN = Situation("unknown")


def report(node, **fields):
    return SenderReport("prod", node, **{"is_candidate": True, "has_full_view": True} | fields)


def send(delivery, situation, node="a", error="", wall=1000.0, pause_s=0.0):
    return policy.end_attempt(policy.begin_attempt(delivery, situation, node, "1", wall), error, pause_s, wall)


@pytest.mark.parametrize(
    ("reports", "log", "chosen"),
    [
        ([report("b"), report("a")], DeliveryLog(), "a"),
        ([report("a"), report("b")], DeliveryLog(term=SenderTerm("b")), "b"),
        ([report("c"), report("b")], DeliveryLog(term=SenderTerm("a")), "b"),
        ([report("a", has_full_view=False), report("b")], DeliveryLog(term=SenderTerm("a")), "b"),
        ([report(node, has_full_view=False) for node in "cb"], DeliveryLog(), "b"),
        ([report("a", is_candidate=False), report("b", has_full_view=False)], DeliveryLog(), "b"),
        ([report("a", is_candidate=False)], DeliveryLog(), ""),
        (map(report, "abc"), DeliveryLog({"ops": Delivery(failed_on=("a", "b"))}, SenderTerm("b")), "c"),
    ],
    ids=["first", "stays", "dead", "without etcd", "etcd is dead", "no candidate", "none", "no uplink"],
)
def test_the_active_sender(reports, log, chosen):
    assert policy.choose_sender(reports, log) == chosen


@pytest.mark.parametrize("count", [2, 3, 4, 5])
def test_one_or_two_parts_of_any_divided_network_send(count):
    senders = SENDERS[:count]
    subsets = [nodes for size in range(1, count + 1) for nodes in itertools.combinations(senders, size)]
    terms = [SenderTerm(), *(SenderTerm(node, reached) for reached in subsets for node in reached[:2])]
    divisions = {
        frozenset(frozenset(n for n, own in zip(senders, labels, strict=True) if own == label) for label in labels)
        for labels in itertools.product(range(count), repeat=count)
    }
    found = {
        sum(policy.may_take_over(part, senders, term) for part in parts) for parts in divisions for term in terms
    }
    assert found == {1, 2}


def test_the_last_of_five_senders_that_die_one_after_another_sends():
    term = SenderTerm()
    for dead in range(len(SENDERS)):
        alive = SENDERS[dead:]
        assert policy.may_take_over(alive, SENDERS, term)
        term = policy.renew_term(term, alive[0], alive, 1000.0)


def test_a_node_that_is_cut_off_leaves_it_to_the_others():
    assert not policy.may_take_over(["c"], SENDERS[:3], SenderTerm("a", SENDERS[:3]))


@pytest.mark.parametrize(
    ("contact", "accepted"),
    [
        (SenderContact(99.0, report("b")), True),
        (SenderContact(98.1, report("b")), False),
        (SenderContact(99.0, report("b", has_claim=True)), False),
        (SenderContact(99.0), False),
        (SenderContact(94.0, report("b", has_claim=True)), True),
        (SenderContact(94.0), True),
    ],
    ids=["agrees", "has not seen it", "still sends", "no report yet", "died while it sent", "no report ever"],
)
def test_a_claim(contact, accepted):
    assert policy.is_claim_accepted(98.0, {"b": contact}, 100.0) is accepted


SENT = send(Delivery(), DOWN)
FAILED = send(Delivery(), DOWN, error="HTTP 500")


@pytest.mark.parametrize(
    ("delivery", "situation", "unchanged_s", "due"),
    [
        (Delivery(), ALL_CLEAR, 99, False),
        (Delivery(), DOWN, 99, True),
        (SENT, DOWN, 9999, False),
        (SENT, ALL_CLEAR, 3, False),
        (SENT, ALL_CLEAR, 4, True),
        (SENT, Situation("not-serving", ("disk-full on a",)), 4, True),
        (policy.begin_attempt(Delivery(), DOWN, "a", "1", 1.0), DOWN, 4, True),
        (FAILED, DOWN, 4, True),
        (FAILED, ALL_CLEAR, 4, True),
        (send(FAILED, DOWN, error="again"), DOWN, 7, False),
        (send(Delivery(), DOWN, error="too fast", pause_s=60), ALL_CLEAR, 59, False),
    ],
)
def test_when_a_message_is_due(delivery, situation, unchanged_s, due):
    assert policy.is_due(delivery, situation, "1", unchanged_s) is due


def test_retries_end_and_begin_again_with_a_change_a_revision_or_a_test():
    delivery = FAILED
    for _ in range(policy.MAX_ATTEMPTS - 1):
        assert policy.is_due(delivery, DOWN, "1", policy.MAX_RETRY_DELAY_S)
        delivery = send(delivery, DOWN, error="HTTP 500")
    assert delivery.previous == ALL_CLEAR
    assert not policy.is_due(delivery, DOWN, "1", 1e9)
    assert policy.is_due(delivery, ALL_CLEAR, "1", 4)
    assert policy.is_due(delivery, DOWN, "2", 4)
    assert policy.is_due(policy.reset_failures(delivery, 1000.0), DOWN, "1", 4)


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        (Delivery(), SENT),
        (SENT, send(SENT, ALL_CLEAR, "b", wall=5.0)),
        (SENT, policy.begin_attempt(SENT, ALL_CLEAR, "b", "1", 5.0)),
        (send(Delivery(), UNKNOWN, "b", "no route", wall=2000.0), SENT),
    ],
    ids=["new node", "clock is behind", "attempt", "was cut off"],
)
def test_both_senders_keep_the_later_delivery(earlier, later):
    logs = [DeliveryLog({"ops": earlier, "removed": SENT}), DeliveryLog({"ops": later}, has_served=True)]
    for own, other in (logs, logs[::-1]):
        assert policy.merge_logs(own, other, ["ops"]) == DeliveryLog({"ops": later}, has_served=True)


SERVES = cluster()
RESTARTS = cluster(starting(fault("n1")))
STARTS = cluster(record(GroupState.STOPPING, cause=Cause(Reason.START, "first start")))
WITHOUT_ETCD = cluster(**NO_ETCD)
ETCD_RETURNED = cluster(etcd_status_since=130.0)
WITHOUT_DAEMON = lose(SERVES, "n1", Connection.ACCEPTED)
WITHOUT_MACHINE = lose(SERVES, "n1")
UNROUTED = fail_probes(SERVES)
LOST = Situation("not-serving", ("node-absent on n1",))
SERVED = DeliveryLog(has_served=True)


def list_messages(steps, log=SERVED, grace_s=0.0):
    """`steps`: snapshots, each with its seconds. Return the second and the situation of each message."""
    watch = SituationWatch(100.0 + grace_s)
    messages = []
    for second, step in enumerate(step for step, seconds in steps for _ in range(seconds)):
        snapshot = replace(step, now=100.0 + second)
        watch = update_watch(watch, build_overview(snapshot), snapshot, log)
        if watch.reportable and policy.is_due(log.get_delivery("ops"), watch.reportable, "1", 99):
            log = replace(log, deliveries={"ops": send(log.get_delivery("ops"), watch.reportable)})
            messages.append((second, watch.reportable))
    return messages


@pytest.mark.parametrize(
    ("steps", "messages"),
    [
        ([(RESTARTS, 20), (SERVES, 20)], [(5, DOWN), (25, ALL_CLEAR)]),
        ([(RESTARTS, 20), (STARTS, 20), (SERVES, 20)], [(5, DOWN), (45, ALL_CLEAR)]),
        ([(WITHOUT_ETCD, 9), (SERVES, 20)], []),
        ([(WITHOUT_DAEMON, 9), (SERVES, 20)], []),
        ([(WITHOUT_ETCD, 20), (SERVES, 20)], [(10, UNKNOWN), (25, ALL_CLEAR)]),
        ([(WITHOUT_ETCD, 20), (ETCD_RETURNED, 20)], [(10, UNKNOWN), (30, ALL_CLEAR)]),
        ([(WITHOUT_ETCD, 20), (ETCD_RETURNED, 6), (RESTARTS, 20)], [(10, UNKNOWN), (31, DOWN)]),
        ([(WITHOUT_DAEMON, 2), (WITHOUT_MACHINE, 30)], [(7, LOST)]),
        ([(UNROUTED, 7), (WITHOUT_MACHINE, 30)], [(12, LOST)]),
        ([(RESTARTS, 3), (WITHOUT_ETCD, 2)] * 3, [(12, DOWN)]),
    ],
    ids=[
        "crash",
        "start after it",
        "election",
        "daemon restarts",
        "etcd is dead",
        "etcd has just returned",
        "its machine has rebooted",
        "machine is dead",
        "probes fail first",
        "flapping",
    ],
)
def test_messages_of_a_running_cluster(steps, messages):
    assert list_messages([(SERVES, 10), *steps]) == [(second + 10, situation) for second, situation in messages]


@pytest.mark.parametrize(
    ("log", "grace_s", "messages"),
    [
        (DeliveryLog(), 0, []),
        (SERVED, 60, []),
        (replace(SERVED, deliveries={"ops": send(Delivery(), Situation("stopped"))}), 0, [ALL_CLEAR]),
        (replace(SERVED, deliveries={"ops": SENT}), 60, [ALL_CLEAR]),
    ],
    ids=["first start", "reboot", "after a stop", "after an outage"],
)
def test_a_start_is_no_outage(log, grace_s, messages):
    steps = [(WITHOUT_ETCD, 40), (lose(STARTS, "n1", Connection.REFUSED), 15), (STARTS, 60), (SERVES, 10)]
    assert [situation for _, situation in list_messages(steps, log, grace_s)] == messages


def test_a_daemon_that_restarts_during_another_problem_causes_no_message():
    full = Problem(Cause(Reason.DISK_FULL, "full", node="n2"), NodeTime("n2", 1.0))
    before, during = (add_health(snapshot, "n2", problems=(full,)) for snapshot in (SERVES, WITHOUT_DAEMON))
    assert list_messages([(before, 10), (during, 9), (before, 10)]) == [
        (5, Situation("serving", ("disk-full on n2",)))
    ]


@pytest.mark.parametrize(("log", "messages"), [(DeliveryLog(), []), (SERVED, [(5, DOWN)])], ids=["first", "later"])
def test_a_router_that_waits_for_the_first_etcd_is_no_outage(log, messages):
    layout = RouterLayout(("n1",), ("serve",))
    waiting = replace(WITHOUT_ETCD, groups={}, router_layout=layout, router_connections={"n1": Connection.REFUSED})
    assert list_messages([(waiting, 20)], log) == messages


def test_a_first_start_that_needs_an_operator_is_reported():
    blocked = add_problem(STARTS, Reason.PORT_IN_USE, blocks=("serve",))
    assert list_messages([(blocked, 10)], DeliveryLog()) == [(5, Situation("starting", ("port-in-use on n1",)))]


def test_the_same_problem_on_hundreds_of_nodes_is_four_messages():
    def fill_disks(count):
        problems = [Problem(Cause(Reason.DISK_FULL, "full", node=f"m{i}"), NodeTime("n1", 1.0)) for i in range(count)]
        snapshot = add_health(SERVES, "n1", problems=tuple(problems))
        return read_situation(build_overview(snapshot), snapshot)

    assert len({fill_disks(count) for count in (1, 2, 3, 4, 5, 100, 300)}) == 4


def test_a_failed_notification_causes_no_further_one():
    assert list_messages([(add_problem(SERVES, Reason.NOTIFY_FAILED), 20)]) == []


def test_the_traffic_check_between_two_targets_of_a_rollout_is_not_its_end(monkeypatch):
    monkeypatch.setattr(situation, "_is_between_targets", lambda _: True)
    check_s = int(TrafficCheckOptions().timeout_s) + 5
    assert list_messages([(RESTARTS, 20), (SERVES, check_s), (RESTARTS, 20)]) == [(5, DOWN)]
    assert [message for _, message in list_messages([(RESTARTS, 20), (SERVES, 2 * check_s)])] == [DOWN, ALL_CLEAR]
