"""Processes are read from /proc, also with names that look like other fields."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from tests.support.waiting import until
from yrnode.process import process_table

RENAME = """
import ctypes, os, sys, time
ctypes.CDLL(None).prctl(15, os.fsencode(sys.argv[1]), 0, 0, 0)
print("up", flush=True)
time.sleep(60)
"""
NAMES = ["a b", "(sd-pam)", "x) S 1 (y", ") R 2 2 2", "VLLM::EngineCore", "käse", "名前", "a\nb", "((("]


def test_a_process_that_does_not_exist() -> None:
    assert process_table.read_process(2**22 + 1) is None
    assert process_table.format_command(2**22 + 1) == ""
    assert process_table.read_marks(2**22 + 1) == process_table.InstanceMarks()


def test_this_process() -> None:
    me = process_table.read_process(os.getpid())
    assert me is not None
    assert (me.pid, me.ppid, me.session_id) == (os.getpid(), os.getppid(), os.getsid(0))
    assert me.start_ticks > 0
    assert me.state in "RS"
    assert process_table.is_running(me)
    assert any(p.pid == me.pid and p.start_ticks == me.start_ticks for p in process_table.list_processes())
    assert str(me) == f"pid {me.pid} ({me.comm}, state {me.state})"


@pytest.fixture
def named(request: pytest.FixtureRequest) -> Iterator[int]:
    child = subprocess.Popen(
        [sys.executable, "-S", "-c", RENAME, request.param], stdout=subprocess.PIPE, start_new_session=True
    )
    assert child.stdout is not None
    child.stdout.readline()
    yield child.pid
    child.kill()
    child.wait()
    child.stdout.close()


@pytest.mark.parametrize(("named", "name"), [(n, n) for n in NAMES], indirect=["named"], ids=range(len(NAMES)))
def test_process_names_may_contain_blanks_brackets_and_any_letters(named: int, name: str) -> None:
    proc = process_table.read_process(named)
    assert proc is not None
    # The kernel keeps 15 bytes.
    assert proc.comm == os.fsencode(name)[:15].decode("utf-8", "replace")
    assert (proc.ppid, os.getpgid(proc.pid), proc.session_id) == (os.getpid(), named, named)
    assert proc.state in "RS"


async def test_marks_are_read_from_the_environment(spawn) -> None:
    env = {"PATH": os.defpath, "XYRNODE_STATE_DIR": "no", "YRNODE_STATE_DIRS": "no"}
    env |= {"YRNODE_INSTANCE": "c/n/etcd/ab=cd", "YRNODE_STATE_DIR": "/state dir", "YRNODE_TOKEN": "12"}
    child = spawn(["/bin/sleep", "60"], env=env)
    # Between fork and exec it is a copy of this process.
    await until(lambda: process_table.read_marks(child.pid)[0])
    assert process_table.read_marks(child.pid) == ("c/n/etcd/ab=cd", "/state dir", "12")
    assert process_table.format_command(child.pid) == "/bin/sleep 60"
    child.kill()
    child.wait()
    assert process_table.read_marks(child.pid) == process_table.InstanceMarks()


async def test_marks_are_found_while_a_process_executes_another_program(spawn) -> None:
    env = {"PATH": os.defpath, "YRNODE_INSTANCE": "c/n/etcd/ab", "YRNODE_STATE_DIR": "/state"}
    # Executes itself again and again, so that some reads happen during execve.
    again = 'i=0; while [ $i -lt 200 ]; do i=$((i+1)); done; exec /bin/sh -c "$0" "$0"'
    child = spawn(["/bin/sh", "-c", again, again], env=env)
    await until(lambda: process_table.read_marks(child.pid)[0])
    assert {process_table.read_marks(child.pid) for _ in range(20000)} == {("c/n/etcd/ab", "/state", "")}


def test_a_zombie_is_not_running() -> None:
    child = subprocess.Popen(["/bin/true"])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    proc = process_table.read_process(child.pid)
    assert proc is not None
    assert (proc.state, process_table.is_running(proc)) == ("Z", False)
    child.wait()
    assert not process_table.is_running(proc)


async def test_a_command_line_is_one_short_line(spawn) -> None:
    child = spawn(["/bin/sh", "-c", "read x\n\n#", *["0"] * 500], stdin=subprocess.PIPE)
    await until(lambda: process_table.format_command(child.pid).startswith("/bin/sh -c read x # 0 0"))
    command = process_table.format_command(child.pid)
    assert 190 < len(command) <= 200, "truncated between words"
    assert command.endswith("…")


def test_the_boot_id_stays() -> None:
    assert len(process_table.read_boot_id()) == 36
    assert process_table.read_boot_id() == process_table.read_boot_id()


def test_processes_that_start_during_the_listing_are_listed(spawn) -> None:
    looking = process_table.list_processes()
    found = [next(looking).pid]
    child = spawn(["sleep", "60"])
    found += [p.pid for p in looking]
    assert child.pid in found
    assert len(set(found)) == len(found)


def test_a_process_table_reads_each_mark_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    monkeypatch.setattr(
        process_table, "read_environment", lambda pid: asked.append(pid) or b"YRNODE_INSTANCE=c/n/etcd/ab"
    )
    look = process_table.ProcessTable()
    me = [p for p in look.processes if p.pid == os.getpid()]
    assert [look.read_marks(me, {os.geteuid()}) for _ in range(3)] == [{os.getpid(): ("c/n/etcd/ab", "", "")}] * 3
    assert asked == [os.getpid()]
    assert look.read_marks(me, {os.geteuid() + 1}) == {}, "of another user"


def test_a_hundred_empty_environments_share_their_retries(spawn, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(wraps=time)
    monkeypatch.setattr(process_table, "time", clock)
    children = [spawn(["sleep", "60"], env={}) for _ in range(100)]
    look = process_table.ProcessTable()
    marks = look.read_marks([p for p in look.processes if p.ppid == os.getpid()], {os.geteuid()})
    delays = process_table._EXEC_RETRY_DELAYS_S + process_table._SLOW_EXEC_RETRY_DELAYS_S
    assert 0 < clock.sleep.call_count <= len(delays)
    assert {marks[c.pid] for c in children} == {process_table.InstanceMarks()}


@pytest.mark.parametrize(
    ("cmdline", "words"),
    [
        (b"", []),
        (b"sleep\x0060\x00", ["sleep", "60"]),
        (b"tool\x00--api-key\x00sk-1\x00", ["tool", "--api-key", "***"]),
        # Titles that processes have written over their arguments.
        (b"tool --api-key sk-1\x00\x00\x00", ["tool", "--api-key", "***"]),
        (b"tool --api-key sk-1", ["tool", "--api-key", "***"]),
        (b"tool\x00a b\x00", ["tool", "a b"]),
        (b"tool\x00\xff\x00", ["tool", "\ufffd"]),
    ],
)
def test_arguments_are_parsed_and_redacted(cmdline: bytes, words: list[str]) -> None:
    assert process_table.parse_cmdline(cmdline) == words
