"""A stop ends all processes of an instance, and no others."""

from __future__ import annotations

import asyncio
import mmap
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from tests.process.process_lab import PATH, ProcessLab, gone, state_of
from tests.support.waiting import scale, until
from yrnode.process import instance_record, ownership, process_table
from yrnode.process.cleanup.shared_memory import remove_instance_memory
from yrnode.process.exit import ProcessExit
from yrnode.process.shared_memory import SharedMemorySegment, list_mapped_memory
from yrnode.process.termination import signal_processes

UP = ": >up; exec sleep 60"
# SIGTERM ends `sleep`, and the shell, which ignores it, starts the next one.
IGNORE_TERM = "trap '' TERM; : >up; while :; do sleep 60; done"


async def test_an_instance_ends_after_sigterm(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    assert await asyncio.wait_for(instance.stop(grace_s=3600.0), scale(30)) == []
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=15)]
    assert instance.watched_pids == set()


async def test_a_stop_waits_for_a_process_that_handles_sigterm(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(
        "trap 'sleep 0.3; echo bye; exit 5' TERM; : >up; while :; do sleep 0.05; done"
    )
    assert await instance.stop(grace_s=10.0) == []
    assert await process_lab.wait_for_exits() == [ProcessExit(code=5)]
    assert "bye" in instance.spec.log_file.read_text()


async def test_a_process_that_ignores_sigterm_is_killed_after_the_grace_time(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(IGNORE_TERM)
    began = time.monotonic()
    assert await instance.stop(grace_s=0.3) == []
    assert time.monotonic() - began >= 0.3
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=9)]


async def test_a_kill_sends_no_sigterm(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    assert await instance.kill() == []
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=9)]


async def test_a_delayed_kill_sends_sigterm_past_a_frozen_leader(process_lab: ProcessLab) -> None:
    child = "trap 'echo bye; exit' TERM; : >up; while :; do sleep 0.05; done"
    instance = await process_lab.start_until_up(f"({child}) & trap : TERM; kill -STOP $$")
    await until(lambda: state_of(instance.pid) == "T")
    assert await instance.kill(scale(30)) == []
    assert "bye" in instance.spec.log_file.read_text()
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=9)]


async def test_a_kill_lets_python_remove_memory_that_is_not_mapped(
    process_lab: ProcessLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("yrnode.process.termination._TRACKER_TIMEOUT_S", 30.0)
    segment = Path(f"/dev/shm/yrnode-test-{os.getpid()}")
    code = f"from multiprocessing.shared_memory import *; SharedMemory('{segment.name}', True, 8).close()"
    instance = await process_lab.start_until_up(
        f"""{sys.executable} -c "{code}; open('up', 'w'); import time; time.sleep(60)" """
    )
    assert segment.exists()
    assert await instance.kill() == []
    assert not segment.exists()


async def test_a_stopped_process_is_killed(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    assert instance.pid is not None
    os.kill(instance.pid, signal.SIGSTOP)
    await until(lambda: state_of(instance.pid or 0) == "T")
    assert await instance.stop(grace_s=0.2) == []
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=9)]


DAEMON = "(setsid sh -c 'echo $$ > daemon; {body}' &) ; : >up; exec sleep 60"


async def test_a_daemonized_grandchild_is_ended(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(DAEMON.format(body="exec sleep 60"))
    daemon = await process_lab.wait_for_pid("daemon")
    proc = process_table.read_process(daemon)
    assert proc is not None
    assert proc.session_id == daemon
    await until(lambda: {m.pid for m in instance.list_processes()} == {instance.pid, daemon})
    assert await instance.stop(grace_s=5.0) == []
    assert gone(daemon)


async def test_a_daemonized_grandchild_that_ignores_sigterm_is_killed(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(DAEMON.format(body='trap "" TERM; while :; do sleep 60; done'))
    daemon = await process_lab.wait_for_pid("daemon")
    assert await instance.stop(grace_s=0.3) == []
    assert gone(daemon)


MEMBER = "sh -c 'trap \"echo asked; exit 0\" TERM; echo $$ > member; while :; do sleep 0.05; done' & "


async def test_children_of_an_exited_leader_get_sigterm(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(MEMBER + ": >up; wait")
    member = await process_lab.wait_for_pid("member")
    assert instance.pid is not None
    os.kill(instance.pid, signal.SIGKILL)
    await process_lab.wait_for_exits()
    assert member in {m.pid for m in instance.list_processes()}
    assert await instance.stop(grace_s=5.0) == []
    assert gone(member)
    assert "asked" in instance.spec.log_file.read_text()


async def test_children_of_an_exited_leader_get_sigterm_beside_another_session(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(MEMBER + DAEMON.format(body="exec sleep 60"))
    pid = await process_lab.wait_for_pid("member")
    daemon = await process_lab.wait_for_pid("daemon")
    assert instance.pid is not None
    os.kill(instance.pid, signal.SIGKILL)
    await process_lab.wait_for_exits()
    assert await instance.stop(grace_s=5.0) == []
    assert gone(pid)
    assert gone(daemon)
    assert "asked" in instance.spec.log_file.read_text()


async def test_a_foreign_process_with_the_same_command_line_gets_no_signal(spawn, process_lab: ProcessLab) -> None:
    other_home = {**PATH, "YRNODE_STATE_DIR": "/elsewhere"}
    instance = await process_lab.start_until_up(UP)
    strangers = [
        spawn(["sleep", "60"], env=env, start_new_session=True)
        for env in (
            PATH,
            {**other_home, "YRNODE_INSTANCE": instance.record.mark},
            {**PATH, "YRNODE_STATE_DIR": str(process_lab.home), "YRNODE_INSTANCE": f"{instance.record.mark}0"},
        )
    ]
    assert await instance.stop(grace_s=5.0) == []
    assert [s.poll() for s in strangers] == [None, None, None]


async def test_a_zombie_counts_as_ended(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    instance.launcher_watcher.close()
    assert instance.pid is not None
    os.kill(instance.pid, signal.SIGKILL)
    await until(lambda: state_of(instance.pid or 0) == "Z")
    assert instance.list_processes() == []
    assert await instance.stop(grace_s=0.1) == []


async def test_an_instance_that_has_ended_stops_immediately(process_lab: ProcessLab) -> None:
    instance = process_lab.start("exit 0")
    await process_lab.wait_for_exits()
    assert await asyncio.wait_for(instance.stop(grace_s=3600.0), scale(30)) == []


async def test_all_processes_are_read_only_once_if_the_instance_has_ended(
    process_lab: ProcessLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance = process_lab.start("exit 0")
    await process_lab.wait_for_exits()
    scans = []
    monkeypatch.setattr(ownership, "ProcessTable", lambda make=process_table.ProcessTable: scans.append(1) or make())
    assert await instance.stop(grace_s=30.0) == []
    assert len(scans) == 1


async def test_the_mapped_memory_of_a_stable_instance_is_read_less_often(
    process_lab: ProcessLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[int] = []
    monkeypatch.setattr("yrnode.process.instance.list_mapped_memory", lambda pid: asked.append(pid) or set())
    instance = await process_lab.start_until_up(UP)

    async def scans(**facts: float) -> int:
        asked.clear()
        instance.record = replace(instance.record, **facts)
        for _ in range(3):
            assert [p.pid for p in await instance.record_leftovers(process_table.ProcessTable())] == [instance.pid]
        return len(asked)

    assert await scans() == 3, "not ready yet"
    assert await scans(ready_at=time.monotonic()) == 3
    assert await scans(ready_at=time.monotonic() - 1000) == 0, "it was read just now"
    monkeypatch.setattr("yrnode.process.instance._MEMORY_SCAN_PERIOD_S", 0.0)
    assert await scans() == 3
    monkeypatch.undo()
    assert (await instance.stop(grace_s=5.0)) == []


async def test_a_late_update_does_not_restore_a_removed_record(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    late = asyncio.create_task(instance.record_leftovers())
    await asyncio.sleep(0)
    instance.shared_memory = {SharedMemorySegment("/dev/shm/psm_yrnode-test-late", 1, 1)}
    instance.close()
    instance.remove_record()
    await late
    assert not instance.record_path.exists()


async def test_closing_an_instance_ends_no_process(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    instance.close()
    assert instance.pid is not None
    assert not gone(instance.pid)
    assert process_lab.exits == []


def test_a_later_process_with_the_same_pid_gets_no_signal() -> None:
    child = subprocess.Popen(["sleep", "60"])
    proc = process_table.read_process(child.pid)
    assert proc is not None
    earlier = process_table.ProcessInfo(**{**proc.__dict__, "start_ticks": proc.start_ticks - 1})
    before = len(os.listdir("/proc/self/fd"))
    signal_processes([earlier], signal.SIGKILL)
    assert child.poll() is None
    signal_processes([proc, proc], signal.SIGKILL)
    assert child.wait(scale(10)) == -9
    signal_processes([proc], signal.SIGKILL)
    assert len(os.listdir("/proc/self/fd")) == before


def test_signals_are_sent_without_pidfds(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(pid: int, flags: int = 0) -> int:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "pidfd_open", refused, raising=False)
    child = subprocess.Popen(["sleep", "60"])
    proc = process_table.read_process(child.pid)
    assert proc is not None
    signal_processes([proc], signal.SIGKILL)
    assert child.wait(scale(10)) == -9


MAP = """
import mmap, os, sys, time
for name in sys.argv[1:]:
    fd = os.open("/dev/shm/" + name, os.O_CREAT | os.O_RDWR, 0o600)
    os.ftruncate(fd, 4096)
    mmap.mmap(fd, 4096).write(b"x")
    globals()[name.replace("/", "_")] = mmap.mmap(fd, 4096)
open("up", "w")
time.sleep(60)
"""


async def test_shared_memory_of_an_instance_is_recorded_and_removed_when_no_process_maps_it(
    process_lab: ProcessLab, tmp_path: Path
) -> None:
    tag = f"psm_yrnode-test-{os.getpid()}"
    mine, shared, weights, folder = (Path(f"/dev/shm/{tag}-{n}") for n in ("mine", "shared", "weights", "folder"))
    # Weights that a user keeps in memory, as a file and in a directory. The instance maps both.
    weights.write_bytes(b"w" * 4096)
    folder.mkdir()
    (folder / "x").write_bytes(b"w" * 4096)
    try:
        words = " ".join(f"{tag}-{n}" for n in ("mine", "shared", "weights", "folder/x"))
        instance = await process_lab.start_until_up(f"exec \"$PYTHON\" -S -c '{MAP}' {words}")
        with open(shared, "r+b") as f, mmap.mmap(f.fileno(), 4096):
            await instance.record_leftovers()
            assert {s.path for s in instance.shared_memory} == {str(mine), str(shared)}
            kept = instance_record.load_record(instance.record_path)
            assert kept is not None
            assert set(kept.shared_memory) == instance.shared_memory, "a later daemon finds them in the record"
            assert await instance.stop(grace_s=5.0) == []
            assert mine.exists(), "it does not remove its memory itself"
            ended = tmp_path, instance.shared_memory, instance.record.started_ticks
            assert [s.path for s in remove_instance_memory(*ended)] == [str(mine)]
            assert shared.exists(), "this process still maps it"
        assert [s.path for s in remove_instance_memory(*ended)] == [str(shared)]
        assert remove_instance_memory(*ended) == []
        assert (weights.exists(), (folder / "x").exists()) == (True, True)
    finally:
        (folder / "x").unlink()
        folder.rmdir()
        for path in (mine, shared, weights):
            path.unlink(missing_ok=True)


def test_deleted_shared_memory_is_not_listed() -> None:
    path = Path(f"/dev/shm/yrnode-test-{os.getpid()}-gone")
    path.write_bytes(b"x" * 4096)
    with open(path, "r+b") as f, mmap.mmap(f.fileno(), 4096):
        assert str(path) in {s.path for s in list_mapped_memory(os.getpid())}
        path.unlink()
        assert not {p for p in list_mapped_memory(os.getpid()) if str(path) in p.path}
    assert list_mapped_memory(2**22 + 1) == set()


def test_a_semaphore_is_listed_for_the_process_that_created_it(tmp_path: Path) -> None:
    """For this process the kernel shows a name that the file no longer has."""
    lock = multiprocessing.get_context("spawn").Lock()
    path = f"/dev/shm/sem.{lock._semlock.name.lstrip('/')}"
    mapped = [s for s in list_mapped_memory(os.getpid()) if s.path == path]
    assert len(mapped) == 1
    assert remove_instance_memory(tmp_path, mapped) == []
