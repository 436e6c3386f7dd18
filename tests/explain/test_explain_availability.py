"""From the headline to a node's journal, and from several journals to one timeline."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.explain.test_lost_machines import SEEN, find_losses
from tests.policy.incident_snapshots import NO_ETCD, NODES, add_router, cluster, fault, lose, stopping
from tests.policy.replica_snapshots import add_replica
from tests.policy.snapshots import ME, record
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.features.availability.journal import CUT_OFF, Observation, add_observation
from yrnode.features.availability.report import compute_availability, select_window
from yrnode.features.availability.timeline import join_intervals, limit_timeline, merge_timelines
from yrnode.model.availability import (
    AGREED,
    SUSPECTED,
    WITNESSED,
    History,
    Interval,
    IntervalCause,
    ServingLevel,
    Timeline,
)
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import KnownNames, OperatorRequest
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import GroupState
from yrnode.model.incident import NodeTime
from yrnode.model.snapshot import Snapshot
from yrnode.store import codec

SERVING, UNKNOWN, REDUCED, DOWN = ServingLevel
KILLED = stopping(fault("n1"))
GREEN_FAILED = replace(KILLED, incident=replace(KILLED.incident, name="green/2", began_at=NodeTime("n1", 20.0)))
ROLLOUT = record(GroupState.STOPPING, 2, cause=Cause(Reason.OPERATOR, "rollout"), began_at=NodeTime(ME, 95.0))
STOP = OperatorRequest(1, should_run=False, requested_by=ME, reason="kernel update", requested_at=97.0)
ONLY_MEMBER = KnownNames(frozenset(NODES), component_nodes={"etcd": (ME,)})


def lose_router(s: Snapshot, *nodes: str) -> Snapshot:
    for node in nodes:
        s = lose(s, node)
    return replace(s, router_connections=dict.fromkeys(nodes, Connection.NO_ANSWER))


def lose_all(s: Snapshot) -> Snapshot:
    return lose_router(s, *s.other_nodes)


@pytest.mark.parametrize(
    ("s", "expected", "text"),
    [
        (cluster(), (SERVING, AGREED, None, False), ""),
        (cluster(KILLED), (DOWN, AGREED, 88.0, False), "rank/serve/2 on n1 exited"),
        (cluster(ROLLOUT), (DOWN, AGREED, 95.0, True), "serve is restarting (rollout)"),
        (cluster(operator_requests={"serve": STOP}), (DOWN, AGREED, 97.0, True), "kernel update"),
        # At the last renewal of the lease, not at its end.
        (lose(cluster(), "n1"), (DOWN, AGREED, 88.0, False), "node n1: unreachable"),
        (lose_router(add_router(cluster(), "serve"), "r"), (DOWN, AGREED, 88.0, False), "node r: unreachable"),
        (add_replica(cluster(KILLED)), (REDUCED, AGREED, 88.0, False), "on n1 exited"),
        (add_replica(cluster(ROLLOUT)), (REDUCED, AGREED, 95.0, True), "rollout"),
        # With the last replica, not with the first.
        (add_replica(cluster(KILLED), GREEN_FAILED), (DOWN, AGREED, 88.0, False), "exited"),
        (
            add_replica(cluster(operator_requests={"serve": STOP}), GREEN_FAILED),
            (DOWN, AGREED, 97.0, False),
            "exited",
        ),
        (add_replica(lose(cluster(), "n1", Connection.ACCEPTED)), (SERVING, AGREED, None, False), ""),
        (lose(cluster(), "n1", Connection.ACCEPTED), (UNKNOWN, 0, None, False), "no report from node n1"),
        (cluster(**NO_ETCD), (UNKNOWN, 0, None, False), "etcd unreachable"),
        # Without etcd, only a group that has no replica shows an outage.
        (cluster(KILLED, **NO_ETCD), (DOWN, SUSPECTED, 88.0, False), "exited"),
        (add_replica(cluster(KILLED, **NO_ETCD)), (UNKNOWN, 0, None, False), "etcd unreachable"),
        # The only etcd member keeps its quorum when it is cut off.
        (lose_all(add_replica(cluster(names=ONLY_MEMBER))), (UNKNOWN, 0, None, False), "may be cut off"),
        (lose_router(add_replica(cluster(names=ONLY_MEMBER)), "r"), (DOWN, AGREED, 88.0, False), "router"),
    ],
)
def test_what_a_node_observes(s: Snapshot, expected: tuple[object, ...], text: str) -> None:
    found = observe_serving(build_overview(s), s)
    assert (found.level, found.evidence, found.began_at, found.is_planned) == expected
    assert text in (found.cause.text if found.cause else "")


def test_without_etcd_a_lost_router_is_an_outage_only_if_another_node_answers() -> None:
    s = replace(add_router(cluster(**NO_ETCD), "serve"), router_connections={"r": Connection.NO_ANSWER})
    assert observe_serving(build_overview(s), s).level is UNKNOWN
    found = observe_serving(build_overview(s), replace(s, routers_lost_at=90.0))
    assert (found.level, found.evidence, found.began_at) == (DOWN, SUSPECTED, 90.0)


@pytest.mark.parametrize(("lost", "began_at"), [(("n2",), None), (("n2", "g"), 88.0)])
def test_without_etcd_an_outage_begins_with_a_loss_only_if_all_replicas_are_lost(lost, began_at) -> None:
    s = add_replica(cluster(**NO_ETCD, synced_at=88.0), replace(record(), nodes=("g",)), routers=(ME,))
    silent = ReplicaFailure("serve", "n2", Connection.NO_ANSWER), ReplicaFailure("green", "g", Connection.NO_ANSWER)
    s = replace(s, replica_failures=silent, etcd_search=replace(s.etcd_search, lost_members=lost))
    s = replace(s, lost_machines=find_losses(s, s.cluster.nodes | SEEN))
    found = observe_serving(build_overview(s), s)
    assert (found.level, found.began_at, found.cause.kind) == (DOWN, began_at, Reason.NODE_LOST.value)


BLUE = IntervalCause("killed", "a kill", ("blue",), incident="blue/2")
UP = Observation(SERVING, AGREED)
BLIND = Observation(UNKNOWN)
START = Observation(DOWN, AGREED, is_planned=True, cause=IntervalCause("starting", "", ("blue",)), may_follow=True)


def down(began_at: float, level: ServingLevel = DOWN) -> Observation:
    return Observation(level, AGREED, began_at, cause=BLUE)


def keep_journal(*steps: tuple[Observation | None, int]) -> Timeline:
    """Each observation is made once per second, until its time. Without evidence, etcd has been lost for 3 s."""
    journal: Timeline = ()
    now = 0
    for observation, until in steps:
        synced_at = now - 3.0
        for second in range(now, until) if observation else ():
            is_synced = observation.evidence == AGREED
            journal = add_observation(journal, observation, second, second if is_synced else synced_at)
        now = until
    return journal


def outline(timeline: Timeline) -> list[tuple[object, ...]]:
    return [(i.since, i.until, i.level, i.evidence) for i in timeline]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([(BLIND, 5), (UP, 61)], [(5, 60, SERVING, AGREED)]),
        ([(UP, 20), (down(12), 30), (UP, 41)], [(0, 12, SERVING, 3), (12, 30, DOWN, 3), (30, 40, SERVING, 3)]),
        ([(UP, 20), (down(18), 30), (down(10), 41)], [(0, 10, SERVING, 3), (10, 40, DOWN, 3)]),
        # Not over a time without a daemon, nor over another outage.
        ([(UP, 11), (None, 30), (down(5), 41)], [(0, 10, SERVING, 3), (30, 40, DOWN, 3)]),
        (
            [(UP, 10), (down(10), 20), (down(2, REDUCED), 31)],
            [(0, 10, SERVING, 3), (10, 20, DOWN, 3), (20, 30, REDUCED, 3)],
        ),
        # A node that is cut off first takes the others for dead.
        ([(UP, 18), (down(17), 20), (BLIND, 31)], [(0, 17, SERVING, 3), (17, 30, UNKNOWN, 0)]),
        (
            [(UP, 13), (Observation(UNKNOWN, cause=CUT_OFF), 30), (down(10), 41)],
            [(0, 10, SERVING, 3), (10, 30, UNKNOWN, 0), (30, 40, DOWN, 3)],
        ),
        # What it concludes afterwards about that time is weak evidence, or none.
        (
            [(UP, 13), (BLIND, 30), (down(10), 41)],
            [(0, 10, SERVING, 3), (10, 30, DOWN, SUSPECTED), (30, 40, DOWN, 3)],
        ),
        (
            [(UP, 13), (BLIND, 30), (down(10, REDUCED), 41)],
            [(0, 10, SERVING, 3), (10, 30, UNKNOWN, 0), (30, 40, REDUCED, 3)],
        ),
    ],
)
def test_the_journal(steps: list[tuple[Observation | None, int]], expected: list[tuple[object, ...]]) -> None:
    assert outline(keep_journal(*steps)) == expected


def test_a_start_is_as_planned_as_the_stop_before_it() -> None:
    (_, outage) = keep_journal((UP, 10), (down(10), 20), (START, 30))
    assert (outage.is_planned, outage.cause) == (False, BLUE)
    assert keep_journal((UP, 10), (START, 30))[-1].is_planned


@pytest.mark.parametrize("level", [SERVING, REDUCED])
@pytest.mark.parametrize(("gap_s", "is_planned"), [(0, False), (0.1, False), (5, True)])
def test_the_start_of_a_router_belongs_to_the_outage_just_before_it(level, gap_s, is_planned) -> None:
    journal = keep_journal((UP, 10), (down(10), 20))
    if gap_s:
        journal = add_observation(journal, Observation(level, AGREED), 20, 20)
    router_start = replace(START, cause=IntervalCause("starting", "", ("router",)))
    for now in (20 + gap_s, 22 + gap_s):
        journal = add_observation(journal, router_start, now, now)
    assert (journal[-1].is_planned, journal[-1].cause) == (is_planned, router_start.cause if is_planned else BLUE)


def test_the_first_sign_of_a_fault_may_look_like_a_start() -> None:
    assert [i.is_planned for i in keep_journal((UP, 10), (START, 12), (down(9), 30))] == [False, False]
    assert [i.is_planned for i in keep_journal((UP, 10), (START, 22), (down(20), 30))] == [False, True, False]


def test_the_culprit_that_is_found_later_explains_the_whole_interval() -> None:
    symptom = replace(down(10), cause=IntervalCause("unreachable", "blue is unreachable", ("blue",)))
    assert [interval.cause for interval in keep_journal((UP, 10), (symptom, 20), (down(10), 30))] == [None, BLUE]


def test_the_better_evidence_counts_and_else_what_was_published_first() -> None:
    shared = (Interval(0, 10, SERVING, AGREED), Interval(10, 20, DOWN, SUSPECTED), Interval(30, 40, SERVING, AGREED))
    own = (Interval(5, 10, DOWN, AGREED), Interval(10, 35, SERVING, WITNESSED), Interval(35, 50, DOWN, AGREED))
    start = [(0, 10, SERVING, AGREED), (10, 30, SERVING, WITNESSED)]
    assert outline(merge_timelines(shared, own)) == [*start, (30, 40, SERVING, AGREED), (40, 50, DOWN, AGREED)]
    assert outline(merge_timelines(shared, own, 32)) == [*start, (30, 35, SERVING, AGREED), (35, 50, DOWN, AGREED)]


@st.composite
def timelines(draw: st.DrawFn) -> Timeline:
    times = sorted(draw(st.sets(st.integers(0, 200).map(lambda n: n / 4), max_size=12)))
    kinds = st.sampled_from([None, (SERVING, AGREED), (DOWN, AGREED), (SERVING, WITNESSED), (UNKNOWN, 0)])
    drawn = [(since, until, draw(kinds)) for since, until in pairwise(times)]
    return join_intervals(Interval(since, until, *kind) for since, until, kind in drawn if kind)


@given(st.lists(timelines(), min_size=1, max_size=4))
def test_nodes_that_add_their_journals_in_turn_stop_writing(journals: list[Timeline]) -> None:
    shared: Timeline = ()
    for journal in journals * 3:
        shared = History(merge_timelines(shared, journal)).intervals
    assert all(merge_timelines(shared, journal) == shared for journal in journals)


@pytest.mark.parametrize("cause", [None, BLUE, IntervalCause("k", "\x01汉" * 100, ("g" * 255,) * 8, "n" * 255)])
def test_a_timeline_fits_into_one_value_and_keeps_its_end(cause: IntervalCause | None) -> None:
    times = [1_800_000_000.123 + 10 * n for n in range(5000)]
    timeline = tuple(Interval(at, at + 5, DOWN, AGREED, cause=cause) for at in times)
    history = History(limit_timeline(timeline), "n0")
    assert codec.decode_as(History, codec.encode(history)) == history
    assert history.intervals[-1] == timeline[-1]


@pytest.mark.parametrize(
    ("level", "incident", "is_planned"), [(DOWN, "", True), (DOWN, "blue/2", False), (REDUCED, "", False)]
)
@pytest.mark.parametrize("next_level", [DOWN, REDUCED])
def test_the_first_start_may_begin_without_any_answer(level, incident, is_planned, next_level) -> None:
    starting = IntervalCause("starting", "blue is starting")
    timeline = (
        Interval(0, 10, level, WITNESSED, cause=IntervalCause("not-answering", "no answer", incident=incident)),
        Interval(10, 20, next_level, AGREED, is_planned=next_level is DOWN, cause=starting),
        Interval(20, 30, REDUCED, AGREED, cause=starting),
    )
    assert select_window(timeline, 0, 30)[-1].is_planned == is_planned


def test_a_first_start_that_inherits_the_cause_of_the_silence_before_it_is_planned() -> None:
    both = ("blue", "green")
    silence = Observation(DOWN, SUSPECTED, cause=IntervalCause("not-answering", "no replica responds", both))
    start = Observation(DOWN, AGREED, None, True, IntervalCause("starting", "blue, green", both), may_follow=True)
    rest = replace(start, level=REDUCED, cause=IntervalCause("starting", "green", ("green",)))
    journal: Timeline = ()
    for now, observation in enumerate((silence, start, start, rest, Observation(SERVING, AGREED))):
        journal = add_observation(journal, observation, now, now)
    reduced, serving = select_window(journal, 0, 5)
    assert (reduced.level, reduced.cause, serving.level) == (REDUCED, silence.cause, SERVING)
    assert reduced.is_planned


ROUTER_START = IntervalCause("starting", "router is starting", ("router",))


@pytest.mark.parametrize(
    ("served_s", "level", "cause", "is_planned"),
    [
        (0.1, DOWN, ROUTER_START, False),
        (0, DOWN, START.cause, False),
        (0, REDUCED, START.cause, False),
        (5, DOWN, ROUTER_START, True),
        (0, REDUCED, IntervalCause("starting", "green is starting", ("green",)), True),
    ],
)
def test_a_start_belongs_to_a_fault_that_only_another_node_has_seen(served_s, level, cause, is_planned) -> None:
    witness = (Interval(0, 10, SERVING, AGREED), Interval(10, 40, DOWN, SUSPECTED, cause=BLUE))
    stale = (Interval(20, 20 + served_s, REDUCED, AGREED),) if served_s else ()
    returned = (*stale, Interval(20 + served_s, 40, level, AGREED, True, cause))
    last = select_window(merge_timelines(witness, returned), 0, 40)[-1]
    assert (last.is_planned, last.cause) == (is_planned, cause if is_planned else BLUE)


def test_a_start_does_not_belong_to_a_fault_before_a_gap() -> None:
    start = Interval(100, 120, DOWN, AGREED, True, START.cause)
    timeline = (Interval(0, 10, SERVING, AGREED), Interval(10, 20, DOWN, AGREED, cause=BLUE), start)
    assert select_window(timeline, 0, 120)[-1].is_planned


SILENCE = IntervalCause("not-answering", "no replica responds", ("blue", "green"))


@pytest.mark.parametrize(
    ("served_s", "cause", "since"),
    [(0.2, ROUTER_START, 20), (0.2, SILENCE, 20), (5, ROUTER_START, 10), (0.2, BLUE, 10)],
)
def test_the_report_begins_only_when_the_router_has_started_too(served_s, cause, since) -> None:
    timeline = (
        Interval(0, 10, DOWN, SUSPECTED, cause=SILENCE),
        Interval(10, 10 + served_s, REDUCED, AGREED, cause=SILENCE),
        Interval(10 + served_s, 20, DOWN, AGREED, cause == ROUTER_START, cause),
        Interval(20, 30, SERVING, AGREED),
    )
    assert select_window(timeline, 0, 30)[0].since == since


def test_neither_the_first_start_nor_an_unknown_time_counts() -> None:
    timeline = (
        Interval(0, 100, DOWN, AGREED, is_planned=True),
        Interval(100, 170, SERVING, AGREED),
        Interval(170, 180, REDUCED, AGREED),
        Interval(180, 200, DOWN, AGREED, is_planned=True),
        Interval(300, 320, DOWN, SUSPECTED),
        Interval(320, 400, DOWN, AGREED),
    )
    window = select_window(timeline, 0, 380)
    assert [(i.since, i.level) for i in window] == [
        (100, SERVING),
        (170, REDUCED),
        (180, DOWN),
        (200, UNKNOWN),
        (300, DOWN),
    ]
    assert compute_availability(window) == pytest.approx(100 * 80 / 180)
    assert compute_availability(window, counts_planned=False) == 50
    assert compute_availability(select_window(timeline, 210, 290)) is None


@pytest.mark.parametrize(("now", "levels"), [(100.9, [SERVING]), (130, [SERVING, UNKNOWN])])
def test_the_time_since_the_last_reconcile_is_unknown_only_after_a_stall(now: float, levels: list[object]) -> None:
    assert [interval.level for interval in select_window((Interval(0, 100, SERVING, AGREED),), 0, now)] == levels
