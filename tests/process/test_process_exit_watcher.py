"""Exits are detected, with and without pidfds."""

from __future__ import annotations

import asyncio
import errno
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.process.process_lab import ProcessLab, state_of
from tests.support.pages import ROOT
from tests.support.python_builds import remove_pidfd_functions
from tests.support.waiting import scale, until
from yrnode.model.spec import ComponentSpec
from yrnode.process import exit_watcher, instance_record, process_table
from yrnode.process.adoption import adopt_instance
from yrnode.process.exit import ProcessExit
from yrnode.process.exit_watcher import ExitWatcher
from yrnode.process.instance import Instance
from yrnode.process.pidfd import open_pidfd
from yrnode.process.termination import signal_processes


def child(*argv: str) -> process_table.ProcessInfo:
    """A child that only an ExitWatcher reaps."""
    popen = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
    popen.returncode = 0
    proc = process_table.read_process(popen.pid)
    assert proc is not None
    return proc


async def seen(proc: process_table.ProcessInfo) -> tuple[ExitWatcher, ProcessExit]:
    future: asyncio.Future[ProcessExit] = asyncio.get_running_loop().create_future()
    found = ExitWatcher(proc, future.set_result)
    return found, await asyncio.wait_for(future, scale(10))


def without_pidfd(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(pid: int, flags: int = 0) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "pidfd_open", refused, raising=False)
    monkeypatch.setattr(exit_watcher, "POLL_PERIOD_S", 0.02)


@pytest.fixture(params=["pidfd", "system call", "polling"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "polling":
        without_pidfd(monkeypatch)
    if request.param == "system call":
        remove_pidfd_functions(monkeypatch)
    return str(request.param)


def fds() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize(
    ("script", "how", "words"),
    [
        ("exit 0", ProcessExit(code=0), "exited with code 0"),
        ("exit 3", ProcessExit(code=3), "exited with code 3"),
        ("kill -9 $$", ProcessExit(signal=9), "was killed by SIGKILL"),
        ("kill -TERM $$", ProcessExit(signal=15), "was killed by SIGTERM"),
    ],
)
async def test_exit_code_and_signal_are_reported(script: str, how: ProcessExit, words: str) -> None:
    before = fds()
    found, got = await seen(child("/bin/sh", "-c", script))
    assert (got, str(got), found.exit) == (how, words, how)
    assert process_table.read_process(found.process.pid) is None, "it is still a zombie"
    assert fds() == before


def test_unknown_exits_have_a_description() -> None:
    assert "unknown" in str(ProcessExit())
    assert "250" in str(ProcessExit(signal=250))


@pytest.mark.usefixtures("way")
async def test_a_process_that_exited_before_the_watch_is_reported() -> None:
    proc = child("/bin/true")
    await until(lambda: state_of(proc.pid) == "Z")
    calls: list[ProcessExit] = []
    found = ExitWatcher(proc, calls.append)
    # The creator has to store the watcher before it reports.
    assert calls == []
    await until(lambda: calls)
    assert (calls, found.exit) == ([ProcessExit(code=0)], ProcessExit(code=0))


@pytest.mark.usefixtures("way")
async def test_a_process_that_was_already_reaped_has_an_unknown_exit_code() -> None:
    proc = child("/bin/true")
    os.waitpid(proc.pid, 0)
    _, how = await seen(proc)
    assert how == ProcessExit()


@pytest.mark.usefixtures("way")
async def test_a_later_process_with_the_same_pid_is_not_watched_and_gets_no_signal() -> None:
    proc = child("/bin/sleep", "60")
    try:
        earlier = process_table.ProcessInfo(**{**proc.__dict__, "start_ticks": proc.start_ticks - 1})
        calls: list[ProcessExit] = []
        ExitWatcher(earlier, calls.append)
        await until(lambda: calls)
        assert calls == [ProcessExit()]
        signal_processes([earlier], signal.SIGKILL)
        assert state_of(proc.pid) in "SR"
    finally:
        os.kill(proc.pid, signal.SIGKILL)
        os.waitpid(proc.pid, 0)


@pytest.mark.usefixtures("way")
async def test_a_closed_watcher_reports_nothing() -> None:
    exits: list[ProcessExit] = []
    first, second = (ExitWatcher(child("/bin/sleep", "60"), exits.append) for _ in range(2))
    second.close()
    os.kill(second.process.pid, signal.SIGKILL)
    assert signal_processes([first.process], signal.SIGTERM) == 1
    await until(lambda: first.exit)
    os.waitpid(second.process.pid, 0)
    assert exits == [ProcessExit(signal=15)]
    assert second.exit is None
    assert signal_processes([first.process], signal.SIGTERM) == 0


async def test_a_closed_watcher_of_an_exited_process_reports_nothing() -> None:
    proc = child("/bin/true")
    os.waitpid(proc.pid, 0)
    calls: list[ProcessExit] = []
    ExitWatcher(proc, calls.append).close()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert calls == []


LIVE = "exec sleep 100"
# An earlier daemon, which starts the processes and exits.
EARLIER = """
import asyncio, sys
from pathlib import Path
from tests.process.process_lab import ProcessLab
async def main():
    lab = ProcessLab(Path(sys.argv[1]))
    lab.start(sys.argv[2])
asyncio.run(main())
"""


@pytest.mark.parametrize("whose", ["own", "adopted"])
async def test_the_kernel_reports_an_exit_without_polling(process_lab: ProcessLab, whose: str) -> None:
    if whose == "own":
        instance = process_lab.start(LIVE)
    else:
        subprocess.run(
            [sys.executable, "-c", EARLIER, process_lab.home, LIVE], cwd=ROOT, check=True, timeout=scale(60)
        )
        instance = start_and_adopt(process_lab, process_lab.spec(LIVE), process_lab.exits.append)
        process_lab.instances.append(instance)
    with open(open_pidfd(instance.pid), "rb", buffering=0) as process:
        os.kill(instance.pid, signal.SIGKILL)
        assert select.select([process], [], [], 60)[0]
    for _ in range(5):
        await asyncio.sleep(0)
    assert len(process_lab.exits) == 1


def start_and_adopt(lab: ProcessLab, spec: ComponentSpec, on_exit: Callable[[ProcessExit], None]) -> Instance:
    kept = instance_record.load_record(instance_record.get_record_path(lab.owner.run_dir, spec.name))
    assert kept is not None
    found = adopt_instance(spec, kept, lab.owner, on_exit)
    assert found is not None
    proc = process_table.read_process(found.pid or 0)
    assert proc is not None
    assert proc.ppid != os.getpid(), "it must not be a child of this process"
    return found


async def test_an_immediate_exit_is_detected_without_pidfds(
    process_lab: ProcessLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_pidfd(monkeypatch)
    process_lab.start("exit 7")
    assert await process_lab.wait_for_exits() == [ProcessExit(code=7)]
