"""Events have lasting numbers, a file of limited size, and subscribers that may be slow."""

import asyncio
import json
import logging
import subprocess
import sys
import time

import pytest

from tests.support.waiting import scale
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event, EventType
from yrnode.model.limits import MAX_TEXT_LENGTH
from yrnode.model.redaction import Redactor
from yrnode.telemetry.event_file import read_events
from yrnode.telemetry.events import EventLog

FIRST_START = Cause(Reason.START, "first start")
KILLED = Cause(Reason.EXITED, "was killed by SIGKILL", "wait status 9", "rank/serve/1")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "events.jsonl"


def emit(log, type=EventType.STARTING, cause=FIRST_START, count=1):
    for _ in range(count):
        event = log.emit("etcd", type, cause)
        log.flush()
    return event


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def get_numbers(events):
    return [e.seq for e in events]


def test_an_event_is_kept_in_memory_in_the_file_and_in_the_log(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    path = tmp_path / "deep" / "events.jsonl"
    monkeypatch.setattr(time, "time", lambda: 1234.56789)
    log = EventLog(path)
    event = log.emit("worker", EventType.STOPPING, KILLED, instance="w1", generation=3)
    log.flush()
    assert read_lines(path) == [event.to_dict() | {"format": 2}]
    assert log.list_events_after(0) == [event]
    assert (event.seq, event.at, event.reason, event.culprit) == (1, 1234.568, "exited", "rank/serve/1")
    emit(log)
    assert [r.getMessage() for r in caplog.records] == [e.format_line() for e in log.list_events_after(0)]
    assert [r.levelno for r in caplog.records] == [logging.WARNING, logging.INFO]


def test_the_target_of_an_event_is_not_its_culprit():
    event = EventLog(None).emit("rank/serve/1", EventType.STOPPING, KILLED)
    assert event.culprit == ""


def test_secrets_are_redacted_in_memory_in_the_file_and_in_the_log(path, caplog):
    log = EventLog(path, redact=Redactor(["known-4e1b"]))
    long = "x " * 1000 + "http://me:pw77@host"
    emit(log, EventType.ETCD_UNAVAILABLE, Cause(Reason.CHECK_FAILED, "it said known-4e1b", long))
    emit(log, EventType.ACTION_FAILED, Cause(Reason.LEFTOVERS, "token=abcdef"))
    everything = path.read_text() + caplog.text + repr(log.list_events_after(0))
    assert [secret for secret in ("known-4e1b", "pw77", "abcdef") if secret in everything] == []
    assert [e.message for e in log.list_events_after(0)] == ["it said ***", "token=***"]


def test_the_numbers_continue_after_a_restart(path):
    first = EventLog(path)
    for _ in range(3):
        first.emit("etcd", EventType.STOPPING, KILLED, instance="i", generation=2)
    first.close()
    first.flush()
    second = EventLog(path)
    assert second.list_events_after(0) == first.list_events_after(0)
    assert [e.format_line() for e in second.list_events_after(0)] == [
        e.format_line() for e in first.list_events_after(0)
    ]
    assert emit(second).seq == 4


def test_an_incomplete_last_line_is_removed(path):
    log = EventLog(path)
    emit(log, EventType.STARTING)
    emit(log, EventType.READY)
    path.write_bytes(path.read_bytes()[:-20])
    restarted = EventLog(path)
    assert get_numbers(restarted.list_events_after(0)) == [1]
    emit(restarted, EventType.STOPPING)
    assert [e["type"] for e in read_lines(path)] == ["starting", "stopping"]


def test_a_last_line_without_its_line_break_is_kept(path):
    emit(EventLog(path), EventType.STARTING)
    path.write_bytes(path.read_bytes().rstrip())
    emit(EventLog(path), EventType.READY)
    assert [(e["seq"], e["type"]) for e in read_lines(path)] == [(1, "starting"), (10001, "ready")]


@pytest.mark.parametrize(
    "damage",
    [
        b"\0" * 5000 + b"\n",
        b"not json\n",
        b"[]\n",
        b'{"seq": "7"}\n',
        b'{"seq": 7}\n',
        b'{"seq": 7, "at": 1, "target": "etcd", "type": "no such", "reason": "start", "message": ""}\n',
        b"\xff\xfe\n",
        b"[" * 9000 + b"\n",
    ],
)
def test_a_damaged_file_is_set_aside_and_its_events_are_kept(path, damage, caplog):
    emit(EventLog(path), EventType.STARTING)
    with path.open("ab") as f:
        f.write(damage)
    damaged = path.read_bytes()
    restarted = EventLog(path)
    aside = path.with_name("events.jsonl.corrupt")
    assert aside.read_bytes() == damaged
    assert str(aside) in caplog.text
    emit(restarted, EventType.READY)
    assert [(e["seq"], e["type"]) for e in read_lines(path)] == [(1, "starting"), (10001, "ready")]


def test_a_directory_in_the_place_of_the_file_is_set_aside(path):
    path.mkdir()
    emit(EventLog(path))
    assert get_numbers(read_events(path, 5)) == [1]
    assert path.with_name("events.jsonl.corrupt-1").is_dir()


def test_the_file_is_rotated_at_its_maximum_size(path):
    log = EventLog(path, max_bytes=2000, keep=50)
    emit(log, cause=KILLED, count=200)
    assert sorted(p.name for p in path.parent.iterdir()) == ["events.jsonl", "events.jsonl.1", "events.seq"]
    assert all(0 < p.stat().st_size <= 2000 for p in path.parent.iterdir())
    found = read_events(path, 1000)
    assert get_numbers(found) == list(range(found[0].seq, 201)), "no event is missing between the two files"
    assert get_numbers(EventLog(path, max_bytes=2000, keep=50).list_events_after(195)) == [196, 197, 198, 199, 200]


def test_memory_keeps_a_limited_number_of_events_of_limited_length():
    log = EventLog(None, keep=10)
    emit(log, cause=Cause(Reason.EXITED, "t " * 50_000, "e " * 50_000), count=30)
    assert get_numbers(log.list_events_after(0)) == list(range(21, 31))
    assert get_numbers(log.list_events_after(28)) == [29, 30]
    assert log.list_events_after(30) == []
    assert log.list_events_after(10**9) == []
    assert MAX_TEXT_LENGTH - 5 < len(log.list_events_after(29)[0].detail) <= MAX_TEXT_LENGTH


def test_lone_surrogates_of_file_names_are_written(path):
    emit(EventLog(path), cause=Cause(Reason.EXITED, "file \udcff"))
    assert EventLog(path).list_events_after(0)[0].message == r"file \udcff"


def test_a_file_that_was_moved_is_created_again(path):
    log = EventLog(path)
    emit(log, EventType.STARTING)
    path.rename(path.with_name("elsewhere"))
    emit(log, EventType.READY)
    assert [e["type"] for e in read_lines(path)] == ["ready"]


def test_events_stay_in_memory_if_the_file_cannot_be_written(tmp_path, caplog):
    (tmp_path / "file").write_text("")
    path = tmp_path / "file" / "events.jsonl"
    log = EventLog(path)
    emit(log, count=3)
    assert get_numbers(log.list_events_after(0)) == [1, 2, 3]
    assert caplog.text.count(str(path)) == 1, "reported once"


_FULL_DISK = """
import logging, resource, signal, sys
from pathlib import Path
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.telemetry.events import EventLog

signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
logging.basicConfig(level=logging.WARNING, format="%(message)s", stream=sys.stdout)
log = EventLog(Path(sys.argv[1]), keep=100)
cause = Cause(Reason.START, "x" * 50)
def emit(type):
    log.emit("t", type, cause)
    log.flush()
emit(EventType.STARTING)
hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
# Only a part of the second line fits.
size = Path(sys.argv[1]).stat().st_size
resource.setrlimit(resource.RLIMIT_FSIZE, (size + 30, hard))
for _ in range(int(sys.argv[2])):
    emit(EventType.UNHEALTHY)
assert Path(sys.argv[1]).stat().st_size == size, "a part of a line was left"
assert log.list_events_after(0)[-1].type == "unhealthy"
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
emit(EventType.RECOVERED)
emit(EventType.RECOVERED)
"""


@pytest.mark.parametrize(("events", "delayed", "lost"), [(20, 20, 0), (150, 99, 51)])
def test_delayed_events_are_written_when_a_full_disk_has_room_again(path, events, delayed, lost):
    argv = [sys.executable, "-c", _FULL_DISK, str(path), str(events)]
    child = subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=False)
    assert child.returncode == 0, child.stderr
    failure, recovery = child.stdout.splitlines()
    assert str(path) in failure
    assert f"{delayed} delayed" in recovery
    assert f"{lost} lost" in recovery
    assert [e["type"] for e in read_lines(path)] == ["starting", *["unhealthy"] * delayed, "recovered", "recovered"]


async def take(subscription, count):
    events = (event async for event in subscription if event is not None)
    return [await asyncio.wait_for(events.__anext__(), scale(30)) for _ in range(count)]


async def test_subscribers_get_past_and_new_events():
    log = EventLog(None)
    emit(log, count=3)
    with_past, only_new = log.subscribe(1), log.subscribe()
    assert get_numbers(await take(with_past, 2)) == [2, 3]
    waiting = asyncio.create_task(take(only_new, 2))
    await asyncio.sleep(0)
    emit(log, count=2)
    assert get_numbers(await waiting) == [4, 5]
    assert get_numbers(await take(with_past, 2)) == [4, 5]
    await with_past.aclose()
    await only_new.aclose()
    assert not log._subscribers


async def test_a_slow_subscriber_learns_how_many_events_it_has_missed():
    log = EventLog(None, keep=10)
    emit(log)
    subscription = log.subscribe(0)
    assert get_numbers(await take(subscription, 1)) == [1]
    emit(log, count=50)
    skipped, *rest = await take(subscription, 11)
    assert isinstance(skipped, Event)
    assert (skipped.type, "40" in skipped.message) == (EventType.EVENTS_SKIPPED, True)
    assert get_numbers([skipped, *rest]) == list(range(41, 52))
    await subscription.aclose()


async def test_a_subscriber_with_a_number_of_lost_events_gets_all_events():
    log = EventLog(None)
    emit(log)
    subscription = log.subscribe(99)
    assert get_numbers(await take(subscription, 1)) == [1]
    await subscription.aclose()


def test_reading_the_file_changes_nothing(path):
    assert read_events(path, 5) == []
    assert list(path.parent.iterdir()) == []
    emit(EventLog(path))
    with path.open("ab") as f:
        f.write(b'{"torn')
    before = path.read_bytes()
    assert get_numbers(read_events(path, 5)) == [1]
    assert path.read_bytes() == before
