"""What incidents have in common, from the events of a node."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.policy.incident_snapshots import add_problem, cluster, fault, get_status, incident, starting
from tests.policy.snapshots import ME
from yrnode.cli.status_summary import format_summary
from yrnode.explain.incidents.repetition import find_repetitions
from yrnode.explain.incidents.repetition_advice import PATTERN_ADVICE, PATTERN_TEXTS, describe_pattern
from yrnode.explain.incidents.signature import DEVICE_ERRORS, REQUEST_ERRORS, compute_signature
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event, EventType
from yrnode.model.incident import Affected, Certainty, Incident, IncidentSummary, NodeTime
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.limits import DAY_S
from yrnode.model.repetition import NeighbourKind, PatternKind
from yrnode.model.snapshot import Snapshot
from yrnode.node.reporting.incident_tracker import IncidentTracker
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

T, HOUR = EventType, 3600.0
BEGIN = 1000 * DAY_S
TIMES = (5 * HOUR, 37 * HOUR, 140 * HOUR)
"""Days apart, at different times of day."""
ERROR = "ValueError: bad grammar"
CORE_ERROR = "RuntimeError: stream failed, error code is 507015; aicore exception on device(chipId:{}, dieId:0)"


def crash(detail: str = ERROR, rank: int = 0, node: str = "a", group: str = "serve", **fields: Any) -> Cause:
    return replace(Cause(Reason.EXITED, "exited with code 1", detail, f"rank/{group}/{rank}", node), **fields)


def closed(
    at: float, cause: Cause, target: Affected | None = None, certainty: Certainty = Certainty.CERTAIN
) -> Event:
    """An incident that begins `at` and lasts for 20 s."""
    target = target or Affected(cause.component.split("/")[1] if "/" in cause.component else "serve")
    name = f"{target.node or target.name}/{at:.0f}"
    summary = IncidentSummary(Incident(name, NodeTime("a", BEGIN + at), (cause,), certainty), (target,), 20.0)
    return Event(0, BEGIN + at + 20, name, T.INCIDENT_CLOSED, "", "", incident=summary)


def event(at: float, target: str, kind: EventType, message: str = "", reason: str = "", subject: str = "") -> Event:
    return Event(0, BEGIN + at, target, kind, reason, message, subject=subject)


def worker_exit(at: float) -> Event:
    ended = closed(at, Cause(Reason.KILLED, "was killed", "", "worker", "b"), Affected("worker", "b"))
    return replace(ended, type=T.INCIDENT_OPENED)


def series(*causes: Cause, times: tuple[float, ...] = TIMES) -> list[Event]:
    return [closed(at, cause) for at, cause in zip(times, causes, strict=True)]


def layout(ranks: int = 1, nodes: str = "a", npus: int = 0) -> Snapshot:
    resources = dict.fromkeys(nodes, frozenset(f"NPU {n}" for n in range(npus)))
    return cluster(group_layouts={"serve": GroupLayout(tuple(nodes), rank_count=ranks, resources=resources)})


def find(events: list[Event], s: Snapshot | None = None) -> list[str]:
    """The patterns of the last incident."""
    events = sorted(events, key=lambda e: e.at)
    found = find_repetitions(events, s or layout()).get([e.target for e in events if e.type is T.INCIDENT_CLOSED][-1])
    return [f"{p.count} {describe_pattern(p)}" for p in found.patterns] if found else []


def different(count: int = 3, **fields: Any) -> list[Cause]:
    return [crash(f"KeyError: '{'xyzuvw'[n]}'", **fields) for n in range(count)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("(EngineCore pid=7) ERROR 01-02 03:04:05 [a.py:1] KeyError: 7", "KeyError: 81234; exited: Engine (pid 9)"),
        ("OutOfMemoryError: Tried to allocate 20.00 MiB", "OutOfMemoryError: Tried to allocate 1.5 GiB"),
        ("TypeError: <Seq object at 0x7f3a9c>", "TypeError: <Seq object at 0xffffb0aa10>"),
        ("KeyError: 'chatcmpl-ab12cd-0'", "KeyError: 'cmpl-deadbeef'"),
        ("ValueError: request_id=alice has no block", "ValueError: request_id=bob-7 has no block"),
        ("KeyError: 123e4567-e89b-12d3-a456-426614174000", "KeyError: ffffffff-aaaa-4bbb-8ccc-000000000001"),
        ("KeyError: 'f3a9c0d1e2'", "KeyError: '00ab77cdef12'"),
        ("RuntimeError: shape [3, 128] is invalid", "RuntimeError: shape [1, 2, -1, 4096] is invalid"),
        ("TimeoutError: at 2026-01-02T03:04:05 after 30 s", "TimeoutError: at 2026-11-12T13:14:15.5 after 900 ms"),
        ("OSError: /tmp/tmpab_kqxyz/a is gone", "OSError: /tmp/tmp9zzzzzzz/a is gone"),
        ("RuntimeError: pid 507011 is gone", "RuntimeError: pid 33 is gone"),
    ],
)
def test_what_varies_in_an_exception_is_ignored(first: str, second: str) -> None:
    assert compute_signature(crash(first)).key == compute_signature(crash(second, reason=Reason.CHECK_FAILED)).key


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("KeyError: 7", "IndexError: 7"),
        ("KeyError: 'tools'", "KeyError: 'images'"),
        ("RuntimeError: failed, error code is 507011", "RuntimeError: failed, error code is 507015"),
        ("RuntimeError: HCCL failed; EI0002", "RuntimeError: HCCL failed; EI0006"),
        ("RuntimeError: call aclnnMatmulV2 failed", "RuntimeError: call aclnnGatherV2 failed"),
    ],
)
def test_other_exceptions_and_error_codes_differ(first: str, second: str) -> None:
    assert compute_signature(crash(first)).key != compute_signature(crash(second)).key


SAME = f"3 the same exception, each time after a successful start: {ERROR}"
LOST_NODE = Cause(Reason.NODE_LOST, "lost its power", node="b")
CASES: dict[str, tuple[list[Event], Snapshot, list[str]]] = {
    "twice is no pattern": (series(crash(), crash(), times=TIMES[:2]), layout(2), []),
    "the only rank": (series(*[crash()] * 3), layout(), [SAME]),
    "the only rank, other faults": (series(*different()), layout(npus=1), []),
    "one of two ranks": (series(*[crash()] * 3), layout(2), [SAME, "3 the same rank: rank/serve/0 on a"]),
    "any rank": (series(crash(), crash(rank=1), crash()), layout(2), [SAME]),
    "other faults in between": ([*series(*[crash()] * 3), closed(50 * HOUR, different()[0])], layout(), [SAME]),
    "too long ago": (series(*[crash()] * 3, times=(0, 31 * DAY_S + HOUR, 33.3 * DAY_S)), layout(), []),
    "one rank, other faults": (series(*different()), layout(2), ["3 the same rank: rank/serve/0 on a"]),
    "one node": (series(*different(2), crash(rank=1)), layout(4, "ab"), ["3 the same node: a"]),
    "a lost node": (
        series(*[LOST_NODE] * 3),
        layout(2, "ab"),
        ["3 the same node: b", "3 the same fault: lost its power"],
    ),
    "three of four is chance with two ranks": ([closed(0, crash(rank=1)), *series(*different())], layout(2), []),
    "but not with sixteen": (
        [closed(0, crash(rank=1)), *series(*different())],
        layout(16),
        ["3 the same rank: rank/serve/0 on a"],
    ),
    "the culprit is not known": (
        [closed(at, crash(is_symptom=True), certainty=Certainty.UNKNOWN) for at in TIMES],
        layout(2),
        ["3 the same fault: exited with code 1"],
    ),
    "starts that fail": (series(*[crash(reason=Reason.START_FAILED)] * 3), layout(), [f"3 the same fault: {ERROR}"]),
    "no request breaks memory": (
        series(*[crash("RuntimeError: error code is 507054")] * 3),
        layout(npus=1),
        ["3 the same fault: RuntimeError: error code is 507054"],
    ),
    "the exception of a probe": (
        series(*[crash("ServerDisconnectedError", reason=Reason.CHECK_FAILED)] * 3),
        layout(),
        ["3 the same fault: ServerDisconnectedError"],
    ),
    "a native crash": (
        series(*[crash("Fatal Python error: Segmentation fault; exited: pid 7", error="native-crash")] * 3),
        layout(),
        ["3 the same exception, each time after a successful start: Fatal Python error: Segmentation fault"],
    ),
    "no descriptors": (
        series(*[crash("OSError: [Errno 24] Too many open files")] * 3),
        layout(),
        ["3 the same resource shortage: OSError: [Errno 24] Too many open files"],
    ),
    "every night": (
        series(*different(), times=(3 * HOUR, 27 * HOUR + 200, 99 * HOUR + 60)),
        layout(),
        ["3 at about 03:01 UTC, on different days"],
    ),
    "around midnight": (
        series(*different(), times=(DAY_S - 100, 2 * DAY_S + 100, 3 * DAY_S)),
        layout(),
        ["3 at about 00:00 UTC, on different days"],
    ),
    "one minute is not three days": (series(*different(), times=(0, 30, 60)), layout(), []),
    "the same uptime": (
        [
            *series(*different()),
            *(event(at - 4 * HOUR - 300 * (2 - n), "serve", T.GROUP_STARTING) for n, at in enumerate(TIMES)),
        ],
        layout(),
        ["3 about 4 h after the start"],
    ),
    "a short uptime": (
        [*series(*different()), *(event(at - 90, "serve", T.GROUP_STARTING) for at in TIMES)],
        layout(),
        [],
    ),
    "drills": ([*series(*[crash()] * 3), event(TIMES[0] - 2, "rank/serve/0", T.DRILL)], layout(2), []),
    "the NPU that the driver reports": (
        [
            *series(*different()),
            *(event(at + 3, "rank/serve/0", T.SYSTEM_DETAIL, "NPU 5: link DOWN", subject="5") for at in TIMES),
        ],
        layout(npus=8),
        ["3 a fault of the same device: NPU 5 of rank/serve/0 on a"],
    ),
}


@pytest.mark.parametrize(("events", "s", "expected"), CASES.values(), ids=CASES)
def test_the_patterns_of_a_history(events: list[Event], s: Snapshot, expected: list[str]) -> None:
    assert find(events, s) == expected


@pytest.mark.parametrize(
    ("details", "s", "is_device"),
    [
        ([CORE_ERROR.format(3)] * 3, layout(npus=8), True),
        ([CORE_ERROR.format(n) for n in (3, 4, 3)], layout(npus=8), False),
        (["RuntimeError: error code is 507035 (device 2)"] * 3, layout(npus=8), True),
        ([CORE_ERROR.format(0)] * 3, layout(npus=1), False),
        (["RuntimeError: error code is 507015"] * 3, layout(4, npus=4), True),
        (["RuntimeError: error code is 507015"] * 3, layout(npus=8), False),
        (["OutOfMemoryError: NPU out of memory (NPU 3; 60 GiB total)"] * 3, layout(npus=8), False),
    ],
)
def test_hardware_is_suspected_if_one_of_several_devices_has_the_errors(
    details: list[str], s: Snapshot, is_device: bool
) -> None:
    first = find(series(*map(crash, details)), s)[0]
    assert first.startswith("3 a fault of the same device" if is_device else "3 the same exception")


def test_a_request_that_reaches_any_replica_is_one_repetition() -> None:
    layouts = {name: GroupLayout(("a",), rank_count=1) for name in ("blue", "green")}
    s = cluster(group_layouts=layouts, router_layout=RouterLayout(("a",), tuple(layouts), (tuple(layouts),)))
    events = series(crash(group="blue"), crash(group="green"), crash(group="blue"))
    assert (find(events, s), find(events, replace(s, router_layout=RouterLayout()))) == ([SAME], [])


MOUNT = "log_dir /mnt/log: no answer from mount /mnt for 12 s; starts wait"
NEIGHBOURS = {
    "a restart of worker on b": worker_exit,
    "a restart of prefill": lambda at: event(at, "prefill", T.GROUP_RESTARTING),
    "an etcd outage": lambda at: event(at, "etcd", T.ETCD_AVAILABLE, "after an outage of 900.0 s"),
    "an outage of the mount /mnt": lambda at: event(at, "node", T.CHECK_FAILED, MOUNT, subject="/mnt"),
    "the node's check of log_dir failed": lambda at: event(at, "node", T.CHECK_FAILED, subject="log_dir"),
    "a resource was nearly used up": lambda at: event(at, "node", T.CHECK_FAILED, "", "resource-low"),
    "node c became unreachable": lambda at: event(at, "c", T.NODE_UNREACHABLE),
    "a clock change or a host stall": lambda at: event(at, "yrnode", T.CLOCK_CHANGED),
    "the command yrnode restart worker": lambda at: event(at, "worker", T.OPERATOR_RESTART),
}


@pytest.mark.parametrize("times", [TIMES, (100, 150, 200)], ids=["days", "seconds"])
@pytest.mark.parametrize("name", NEIGHBOURS)
def test_an_event_shortly_before_each_incident_comes_first(name: str, times: tuple[float, ...]) -> None:
    events = [*series(*[crash()] * 3, times=times), *(NEIGHBOURS[name](at - 25) for at in times)]
    assert find(events) == [f"3 shortly after {name}", SAME]


@pytest.mark.parametrize(
    "others",
    [
        [worker_exit(at + 1) for at in TIMES],
        [worker_exit(at - 400) for at in TIMES],
        [worker_exit(at - 30) for at in TIMES[1:]],
        [event(at, "yrnode", T.CLOCK_CHANGED) for at in range(7, int(TIMES[-1]), 280)],
        [event(at - 30, "serve", T.OPERATOR_RESTART) for at in TIMES],
        [event(at - 30, "serve", T.GROUP_RESTARTING) for at in TIMES],
        [event(at - 30, "etcd", T.ETCD_AVAILABLE) for at in TIMES],
    ],
    ids=["after", "too early", "twice", "all the time", "its own request", "its own restart", "a new daemon"],
)
def test_these_events_are_no_neighbours(others: list[Event]) -> None:
    assert find([*series(*[crash()] * 3), *others]) == [SAME]


def test_random_incidents_rarely_have_a_pattern() -> None:
    generator, named = random.Random(1), 0
    for _ in range(200):
        times = tuple(sorted(generator.uniform(0, 20 * DAY_S) for _ in range(6)))
        ranks = [generator.randrange(8) for _ in times]
        causes = [
            replace(c, component=f"rank/serve/{r}", node="ab"[r // 4])
            for c, r in zip(different(6), ranks, strict=True)
        ]
        others = [worker_exit(generator.uniform(0, times[-1] - 30)) for _ in range(2)]
        named += bool(find([*series(*causes, times=times), *others], layout(8, "ab")))
    assert named <= 20


def test_every_kind_has_words_and_advice() -> None:
    assert PATTERN_TEXTS.keys() == {*PatternKind, *NeighbourKind} - {PatternKind.NEIGHBOUR}
    assert KNOWN_ERRORS.keys() >= DEVICE_ERRORS | REQUEST_ERRORS
    assert PATTERN_ADVICE.keys() == {*PatternKind}


def follow(events: EventLog, *snapshots: Snapshot) -> Snapshot:
    """Return the last snapshot with the repetitions that a new daemon finds."""
    state = NodeState({}, node_name=ME)
    tracker = IncidentTracker(state, events)
    for s in snapshots:
        tracker.update_incidents(s)
    events.flush()
    return replace(snapshots[-1], repetitions=state.repetitions)


def fail_three_times(path: Path, **fields: Any) -> Snapshot:
    """Each time with a new daemon, whose memory has only other events. The third incident is open."""
    report = fault("n1", detail=ERROR)
    for number in (2, 3, 4):
        events = EventLog(path, keep=10)
        opened = replace(starting(report), incident=incident(report, f"serve/{number}"), generation=number, **fields)
        if number == 4:
            return follow(events, cluster(opened))
        follow(events, cluster(opened), cluster())
        for _ in range(10):
            events.emit("worker", T.CHECK_PASSED, Cause(Reason.RECOVERED, ""))
        events.flush()
    raise AssertionError


@pytest.mark.parametrize("failures", [1, 3])
def test_a_new_daemon_asks_for_action_at_the_third_crash(tmp_path: Path, failures: int) -> None:
    status = get_status(fail_three_times(tmp_path / "events", failures=failures))
    (found,) = status["incidents"]
    assert found["repetition"]["incidents"] == ["serve/2", "serve/3", "serve/4"]
    assert found["advice"]["action_needed"]
    text = "\n".join(format_summary(status))
    assert text.count("a request is the likely cause") == text.count(SAME[2:]) == 1


def test_an_obstacle_is_more_urgent_than_a_repetition(tmp_path: Path) -> None:
    s = add_problem(fail_three_times(tmp_path / "events"), Reason.PORT_IN_USE, blocks=("serve",))
    assert get_status(s)["incidents"][0]["advice"]["kind"] == "port-in-use"


def test_the_status_shows_the_last_repetition_of_a_series_for_a_day() -> None:
    repetitions = find_repetitions(series(*[crash()] * 4, times=(0, 100, 200, 300)), layout())
    soon, late = (
        get_status(cluster(repetitions=repetitions, wall_offset_s=BEGIN + age_s)) for age_s in (HOUR, 25 * HOUR)
    )
    assert [len(repetition["incidents"]) for repetition in soon["repetitions"]] == [4]
    assert "serve has failed repeatedly, last 56 min" in "\n".join(format_summary(soon))
    assert (soon["problems"], late["repetitions"]) == ([], [])


def summarize(events: list[Event], s: Snapshot) -> str:
    later = cluster(repetitions=find_repetitions(events, s), wall_offset_s=BEGIN + TIMES[-1] + HOUR)
    return "\n".join(format_summary(get_status(later)))


@pytest.mark.parametrize(
    ("nodes", "advice"),
    [
        ("abc", "find the common cause of these incidents"),
        ("ccc", "check the hardware, the network and the other programs of c"),
    ],
)
def test_the_advice_names_a_node_only_if_it_stands_out(nodes: str, advice: str) -> None:
    events = series(*(replace(LOST_NODE, node=node) for node in nodes))
    assert f"to prevent the next one, {advice}" in summarize(events, layout(3, "abc"))


@pytest.mark.parametrize(
    ("targets", "title"),
    [
        ([Affected("blue")] * 3, "blue has failed"),
        ([Affected("green"), Affected("green"), Affected("blue")], "blue, green have failed"),
        ([Affected("worker", "a")] * 3, "worker has failed"),
    ],
)
def test_the_title_names_each_replica_that_has_failed(targets: list[Affected], title: str) -> None:
    events = [closed(at, crash(), target) for at, target in zip(TIMES, targets, strict=True)]
    replicas = ("blue", "green")
    s = cluster(router_layout=RouterLayout(("r",), replicas, (replicas,)))
    assert f"repeats  {title} repeatedly" in summarize(events, s)
