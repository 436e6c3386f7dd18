"""Events reach the disk by themselves, and the number of a lost one is not used again."""

import os
import threading
from unittest import mock

import pytest

from tests.support.synced_disk import SyncedDisk
from tests.support.waiting import wait_until
from tests.telemetry.test_telemetry_events import FIRST_START, emit, take
from yrnode.model.event import EventType
from yrnode.telemetry import event_file
from yrnode.telemetry.event_file import read_events
from yrnode.telemetry.events import EventLog
from yrnode.util.threads import Lane


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state/events.jsonl"


@pytest.fixture
def disk(path):
    disk = SyncedDisk(path.parent)
    with disk.record_syncs():
        yield disk


def emit_unsaved(log, count):
    with mock.patch.object(Lane, "submit"):
        return [log.emit("etcd", EventType.STARTING, FIRST_START) for _ in range(count)]


def test_an_event_is_synced_without_a_request_and_in_another_thread(path, monkeypatch):
    log, threads = EventLog(path), []
    monkeypatch.setattr(os, "fdatasync", lambda _: threads.append(threading.current_thread()))
    log.emit("etcd", EventType.STARTING, FIRST_START)
    wait_until(lambda: threads, 30)
    assert threading.current_thread() not in threads


@pytest.mark.parametrize(("count", "is_rotated"), [(0, False), (9, True)])
def test_written_events_survive(path, disk, count, is_rotated):
    log = EventLog(path, max_bytes=1000)
    events = [*emit_unsaved(log, count), emit(log)]
    disk.cut_power()
    assert read_events(path, 100) == events
    assert path.with_name("events.jsonl.1").exists() is is_rotated


@pytest.mark.parametrize("saved", [0, 2, 25])
@pytest.mark.parametrize("tail", [b"", b'{"seq": 9', bytes(4096), bytes(99) + b'"format": 2}\n{"se'])
def test_no_number_returns_after_several_cuts(path, disk, monkeypatch, saved, tail):
    monkeypatch.setattr(event_file, "RESERVATION_BLOCK", 10)
    numbers, kept = [], []
    for _ in range(3):
        log = EventLog(path, keep=20)
        written = [emit(log) for _ in range(saved)]
        numbers += [event.seq for event in (*written, *emit_unsaved(log, 10))]
        kept += written
        disk.cut_power()
        with path.open("ab") as file:
            file.write(tail)
    assert numbers == sorted(set(numbers))
    assert read_events(path, 100) == kept


@pytest.mark.parametrize("content", [b"", bytes(16), b"-4", b"9" * 40])
def test_a_damaged_reservation_counts_as_a_crash(path, content):
    log = EventLog(path)
    emit(log)
    (lost,) = emit_unsaved(log, 1)
    path.with_suffix(".seq").write_bytes(content)
    event = emit(EventLog(path))
    assert event.seq > lost.seq
    assert read_events(path, 1) == [event]


async def test_the_reader_of_a_lost_event_continues_with_the_next_one(path):
    log = EventLog(path)
    emit(log)
    (lost,) = emit_unsaved(log, 1)
    log = EventLog(path)
    subscription = log.subscribe(lost.seq)
    assert await anext(subscription) is None
    event = emit(log)
    assert await take(subscription, 1) == [event]
    await subscription.aclose()
