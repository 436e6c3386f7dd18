"""A launcher starts the main process in a session of its own and exits: the main process is found, watched and
ended."""

from __future__ import annotations

import asyncio
import os
import signal

from tests.process.process_lab import ProcessLab, gone
from tests.support.waiting import scale, until
from yrnode.process.exit import ProcessExit

LAUNCHER = "setsid sh -c 'echo $$ > real; {real}' & while ! test -s real; do sleep 0.01; done; : >up; {then}"
SLEEP = "exec sleep 60"


async def test_the_main_process_is_found_after_its_launcher_has_succeeded(process_lab: ProcessLab) -> None:
    instance = process_lab.start(LAUNCHER.format(real=SLEEP, then="exit 0"), uses_launcher=True)
    assert instance.pid is None, "the launcher is not the main process"
    real = await process_lab.wait_for_pid("real")
    await until(lambda: instance.pid)
    assert instance.pid == real
    assert instance.launcher_watcher.exit == ProcessExit(code=0)
    assert process_lab.exits == []
    assert instance.watched_pids == {real}
    os.kill(real, signal.SIGKILL)
    await process_lab.wait_for_exits()
    assert len(process_lab.exits) == 1
    assert await instance.stop(grace_s=1.0) == []


async def test_a_failed_launcher_is_reported_and_its_processes_are_ended(
    process_lab: ProcessLab,
) -> None:
    instance = process_lab.start(LAUNCHER.format(real=SLEEP, then="exit 1"), uses_launcher=True)
    real = await process_lab.wait_for_pid("real")
    assert await process_lab.wait_for_exits() == [ProcessExit(code=1)]
    assert not gone(real)
    assert await instance.stop(grace_s=5.0) == []
    assert gone(real)


async def test_a_launcher_that_starts_nothing_is_reported(process_lab: ProcessLab) -> None:
    instance = process_lab.start("exit 0", uses_launcher=True)
    assert await process_lab.wait_for_exits() == [ProcessExit(code=0)]
    assert instance.pid is None


async def test_a_hanging_launcher_and_its_processes_are_ended(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LAUNCHER.format(real=SLEEP, then=SLEEP), uses_launcher=True)
    real = await process_lab.wait_for_pid("real")
    assert instance.pid is None
    await until(lambda: len(instance.list_processes()) >= 2)
    assert await instance.stop(grace_s=5.0) == []
    assert gone(real)


async def test_the_processes_of_a_killed_launcher_are_ended(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LAUNCHER.format(real=SLEEP, then=SLEEP), uses_launcher=True)
    real = await process_lab.wait_for_pid("real")
    os.kill(instance.launcher_watcher.process.pid, signal.SIGKILL)
    assert await process_lab.wait_for_exits() == [ProcessExit(signal=9)]
    assert await instance.stop(grace_s=5.0) == []
    assert gone(real)


async def test_the_main_process_is_watched_while_its_launcher_is_stopped(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(LAUNCHER.format(real=SLEEP, then=SLEEP), uses_launcher=True)
    os.kill(instance.launcher_watcher.process.pid, signal.SIGSTOP)
    real = await process_lab.wait_for_pid("real")
    await until(lambda: instance.pid)
    assert instance.pid == real
    assert instance.record.main is not None
    assert instance.record.main.pid == real
    assert process_lab.exits == []
    # The stopped launcher cannot report why. The exit is detected anyway.
    os.kill(real, signal.SIGKILL)
    await process_lab.wait_for_exits()
    # Only the parent of a process can read its exit code, and the launcher still exists.
    assert process_lab.exits == [ProcessExit()]
    # A stop does not wait for a process that cannot react.
    assert await asyncio.wait_for(instance.stop(grace_s=3600.0), scale(30)) == []


async def killed_during_the_launch(lab: ProcessLab, then: str) -> None:
    """Kill the main process while its launcher waits until the file `wait` is removed."""
    (lab.home / "worker").mkdir()
    (lab.home / "worker/wait").touch()
    instance = await lab.start_until_up(LAUNCHER.format(real=SLEEP, then=then), uses_launcher=True)
    real = await lab.wait_for_pid("real")
    await until(lambda: instance.pid)
    os.kill(real, signal.SIGKILL)
    await until(lambda: instance.main_watcher is not None and instance.main_watcher.exit)


async def test_an_exit_during_the_launch_is_reported_with_the_launchers_exit_code(process_lab: ProcessLab) -> None:
    then = "while test -e wait; do sleep 0.01; done; echo why; exit 3"
    await killed_during_the_launch(process_lab, then)
    assert process_lab.exits == []
    (process_lab.home / "worker/wait").unlink()
    assert await process_lab.wait_for_exits() == [ProcessExit(code=3)]


async def test_an_exit_during_the_launch_is_reported_although_the_launcher_succeeded(process_lab: ProcessLab) -> None:
    then = "while test -e wait; do sleep 0.01; done; exit 0"
    await killed_during_the_launch(process_lab, then)
    (process_lab.home / "worker/wait").unlink()
    assert await process_lab.wait_for_exits() == [ProcessExit()]
