"""Which processes a later daemon adopts, and which never."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.process.process_lab import ProcessLab, gone
from tests.support.waiting import until
from yrnode.process import instance_record, json_file, process_table
from yrnode.process.adoption import adopt_instance, find_marked_record
from yrnode.process.exit import ProcessExit
from yrnode.process.instance_record import InstanceRecord, ProcessId

LIVE = ": >up; exec sleep 60"
# Overwrites its own environment, as programs do that set a process title.
ERASE = """
import ctypes, os, pathlib, time
fields = open("/proc/self/stat").read().rpartition(")")[2].split()
start, end = int(fields[47]), int(fields[48])
ctypes.memset(start, 0, end - start)
pathlib.Path("up").touch()
time.sleep(60)
"""


def record_of(lab: ProcessLab, name: str = "worker") -> InstanceRecord:
    found = instance_record.load_record(instance_record.get_record_path(lab.owner.run_dir, name))
    assert found is not None
    return found


async def test_the_record_is_complete_after_a_start(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LIVE)
    kept = record_of(process_lab)
    assert kept == instance.record
    proc = process_table.read_process(instance.pid)
    assert kept.main == kept.launcher == ProcessId(proc.pid, proc.start_ticks)
    assert kept.started_ticks <= proc.start_ticks
    assert kept.boot_id == process_table.read_boot_id()


async def test_a_running_process_is_adopted_and_its_exit_is_detected(process_lab: ProcessLab) -> None:
    first = await process_lab.start_until_up(LIVE)
    seen: list[ProcessExit] = []
    second = adopt_instance(first.spec, record_of(process_lab), process_lab.owner, seen.append)
    assert second is not None
    assert second.pid == first.pid
    assert [m.pid for m in second.list_processes()] == [first.pid]
    first.close()
    os.kill(first.pid, signal.SIGKILL)
    await until(lambda: seen)
    second.close()


async def test_a_process_that_exited_before_the_adoption_has_an_unknown_exit_code(process_lab: ProcessLab) -> None:
    first = await process_lab.start_until_up(LIVE)
    kept = record_of(process_lab)
    os.kill(first.pid, signal.SIGKILL)
    await process_lab.wait_for_exits()
    seen: list[ProcessExit] = []
    second = adopt_instance(first.spec, kept, process_lab.owner, seen.append)
    assert second is not None
    await until(lambda: seen)
    assert seen == [ProcessExit()]


async def test_nothing_is_adopted_from_another_boot_or_state_directory(process_lab: ProcessLab) -> None:
    first = await process_lab.start_until_up(LIVE)
    kept = record_of(process_lab)
    for other in (replace(kept, boot_id="another"), replace(kept, state_dir="/elsewhere")):
        assert adopt_instance(first.spec, other, process_lab.owner, process_lab.exits.append) is None


async def test_a_process_with_a_reused_pid_is_not_adopted_and_gets_no_signal(process_lab: ProcessLab) -> None:
    """The record names the pid of a foreign process, with a different and with the right start time."""
    first = await process_lab.start_until_up(LIVE)
    stranger = subprocess.Popen(["sleep", "60"], start_new_session=True, cwd="/")
    process_lab.kill_later(stranger.pid)
    proc = process_table.read_process(stranger.pid)
    kept = replace(record_of(process_lab), mark="test/n0/worker/00000000")
    for ticks in (proc.start_ticks - 1, proc.start_ticks):
        forged = replace(kept, launcher=ProcessId(stranger.pid, ticks), main=ProcessId(stranger.pid, ticks))
        seen: list[ProcessExit] = []
        adopted = adopt_instance(first.spec, forged, process_lab.owner, seen.append)
        assert adopted is not None
        await until(lambda seen=seen: seen)
        assert adopted.list_processes() == []
        assert await adopted.stop(0.2, 0.2) == []
    assert process_table.is_running(proc)


async def test_a_process_without_environment_is_adopted_by_session_directory_and_log(process_lab: ProcessLab) -> None:
    first = await process_lab.start_until_up("", argv=(sys.executable, "-c", ERASE))
    assert process_table.read_marks(first.pid) == process_table.InstanceMarks()
    seen: list[ProcessExit] = []
    second = adopt_instance(first.spec, record_of(process_lab), process_lab.owner, seen.append)
    assert second is not None
    assert second.main_watcher.exit is None
    assert second.pid == first.pid
    elsewhere = replace(first.spec, log_file=process_lab.home / "other.log")
    Path(process_lab.home / "other.log").touch()
    third = adopt_instance(elsewhere, record_of(process_lab), process_lab.owner, seen.append)
    assert third is not None
    await until(lambda: seen)
    second.close()


async def test_a_record_without_a_started_process_is_not_adopted(process_lab: ProcessLab) -> None:
    spec = process_lab.spec(LIVE)
    kept = InstanceRecord(
        "worker", "abc", 1, "test/n0/worker/abc", str(process_lab.home), process_table.read_boot_id(), 0
    )
    assert adopt_instance(spec, kept, process_lab.owner, process_lab.exits.append) is None


async def test_a_process_that_is_not_yet_in_the_record_is_adopted_by_its_mark(
    process_lab: ProcessLab,
) -> None:
    first = await process_lab.start_until_up(LIVE)
    kept = replace(record_of(process_lab), launcher=None, main=None)
    second = adopt_instance(first.spec, kept, process_lab.owner, process_lab.exits.append)
    assert second is not None
    assert second.pid == first.pid
    second.close()


async def test_a_lost_record_is_rebuilt_from_the_marks(process_lab: ProcessLab) -> None:
    first = await process_lab.start_until_up(LIVE, generation=7)
    rebuilt = find_marked_record(first.spec, process_lab.owner)
    assert rebuilt is not None
    assert (rebuilt.instance, rebuilt.generation) == (first.id, 7)
    assert rebuilt.main == first.record.main
    assert find_marked_record(process_lab.spec(LIVE, "other"), process_lab.owner) is None


async def test_the_main_process_is_adopted_after_its_launcher_has_exited(process_lab: ProcessLab) -> None:
    script = "setsid sh -c 'echo $$ > real; exec sleep 60' & while [ ! -s real ]; do :; done; exit 0"
    first = process_lab.start(script, uses_launcher=True)
    pid = await process_lab.wait_for_pid("real")
    await until(lambda: first.main_watcher)
    second = adopt_instance(first.spec, record_of(process_lab), process_lab.owner, process_lab.exits.append)
    assert second is not None
    assert second.pid == pid
    rebuilt = find_marked_record(first.spec, process_lab.owner)
    assert rebuilt is not None
    assert rebuilt.main is not None
    assert rebuilt.main.pid == pid
    second.close()


async def test_no_record_remains_after_a_stop(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LIVE)
    assert await instance.stop(5) == []
    assert gone(instance.pid)
    instance.remove_record()
    assert instance_record.load_record(instance.record_path) is None


DAMAGED: dict[str, Any] = {
    "empty": lambda p: p.write_text(""),
    "half": lambda p: p.write_text(p.read_text()[:40]),
    "a list": lambda p: p.write_text("[]"),
    "wrong types": lambda p: p.write_text(p.read_text().replace('"generation": 1', '"generation": "x"')),
    "no mark": lambda p: p.write_text(p.read_text().replace('"mark"', '"marc"')),
    "a directory": lambda p: (p.unlink(), p.mkdir()),
}


@pytest.mark.parametrize("case", DAMAGED)
async def test_a_damaged_record_is_reported_and_can_be_renamed(process_lab: ProcessLab, case: str) -> None:
    instance = await process_lab.start_until_up(LIVE)
    DAMAGED[case](instance.record_path)
    with pytest.raises(json_file.UnreadableFile, match=r"worker\.json"):
        instance_record.load_record(instance.record_path)
    assert json_file.rename_unreadable(instance.record_path) is not None
    assert instance_record.load_record(instance.record_path) is None


async def test_unknown_fields_of_a_later_version_are_ignored(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LIVE)
    data = json.loads(instance.record_path.read_text())
    instance.record_path.write_text(json.dumps({**data, "colour": "blue"}))
    instance_record.load_record(instance.record_path).save(instance.record_path)
    assert json.loads(instance.record_path.read_text()) == data


def test_a_failed_write_leaves_the_previous_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    json_file.write_json(path, {"a": 1})
    with contextlib.suppress(TypeError):
        json_file.write_json(path, {"a": object()})
    assert json_file.read_json(path) == {"a": 1}
