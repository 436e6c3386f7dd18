"""Processes of earlier instances are found by their marks and ended, and no others."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio

from tests.process.process_lab import PATH, clean_up, gone, marks_of
from tests.support.waiting import scale, until
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.process import process_table, termination
from yrnode.process.cleanup.orphans import build_mark_prefix, find_own_processes, find_unlisted_processes
from yrnode.process.launch import InstanceOwner
from yrnode.process.process_table import ProcessInfo

Orphan = Callable[..., Awaitable[int]]


@pytest_asyncio.fixture
async def orphan(tmp_path: Path) -> AsyncIterator[Orphan]:
    """Starts a process with the marks of a component. It is reaped after the test."""
    children: list[subprocess.Popen[bytes]] = []

    async def start(component: str, home: Path = tmp_path, *, ignore_term: bool = False) -> int:
        mark = f"{build_mark_prefix('c/n0', component)}1234"
        script = "trap '' TERM; echo up; while :; do sleep 60; done" if ignore_term else "echo up; exec sleep 60"
        env = {**PATH, **marks_of(home, mark)}
        cwd = home / component.replace("/", "-")
        cwd.mkdir(parents=True, exist_ok=True)
        argv = ["/bin/sh", "-c", script]
        child = subprocess.Popen(argv, cwd=cwd, env=env, stdout=subprocess.PIPE, start_new_session=True)
        children.append(child)
        assert child.stdout is not None
        assert child.stdout.readline() == b"up\n"
        return child.pid

    yield start
    await end_orphans("", tmp_path, 0.0)
    for child in children:
        child.kill()
        with child:
            child.wait()


async def end_orphans(prefix: str, state_dir: Path, grace_s: float, kill_s: float = 5.0) -> list[ProcessInfo]:
    find = partial(find_own_processes, prefix, state_dir)
    return await termination.end_processes(find(), find, grace_s, kill_s)


def pids(found: list[ProcessInfo]) -> set[int]:
    return {p.pid for p in found}


def test_a_mark_prefix_ends_with_a_slash() -> None:
    assert build_mark_prefix("c/n0", "rank/serve/1") == "c/n0/rank/serve/1/"


async def test_only_orphans_of_this_component_and_state_directory_are_ended(orphan: Orphan, tmp_path: Path) -> None:
    one, ten = await orphan("rank/serve/1"), await orphan("rank/serve/10")
    elsewhere = await orphan("rank/serve/1", tmp_path / "other")
    assert pids(find_own_processes(build_mark_prefix("c/n0", "rank/serve/1"), tmp_path)) == {one}
    assert pids(find_own_processes(build_mark_prefix("c/n0", "rank/serve/10"), tmp_path)) == {ten}
    assert pids(find_own_processes(build_mark_prefix("c/n1", "rank/serve/1"), tmp_path)) == set()
    assert pids(find_own_processes("", tmp_path)) == {one, ten}
    assert await end_orphans(build_mark_prefix("c/n0", "rank/serve/1"), tmp_path, 5.0) == []
    assert (gone(one), gone(ten), gone(elsewhere)) == (True, False, False)


async def test_a_process_that_ignores_sigterm_is_killed_after_the_grace_time(orphan: Orphan, tmp_path: Path) -> None:
    pid = await orphan("worker", ignore_term=True)
    began = time.monotonic()
    assert await end_orphans("c/n0/worker/", tmp_path, 0.3) == []
    assert time.monotonic() - began >= 0.3
    assert gone(pid)


async def test_processes_that_cannot_be_ended_are_returned(
    orphan: Orphan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid = await orphan("worker")
    monkeypatch.setattr(termination, "signal_processes", lambda procs, number: None)
    left = await end_orphans("c/n0/worker/", tmp_path, 0.1, kill_s=0.2)
    assert pids(left) == {pid}


async def test_ending_no_process_does_not_wait_for_the_grace_period(tmp_path: Path) -> None:
    assert await asyncio.wait_for(end_orphans("c/n0/worker/", tmp_path, 3600.0), scale(60)) == []


SELF = """
import asyncio, sys
from functools import partial
from pathlib import Path
from yrnode.process.cleanup.orphans import find_own_processes
from yrnode.process.termination import end_processes
find = partial(find_own_processes, "c/n0/worker/", Path(sys.argv[1]))
print(asyncio.run(end_processes(find(), find, 0.5)))
"""


async def test_yrnode_does_not_end_itself_if_it_inherited_the_marks(tmp_path: Path) -> None:
    env = {**os.environ, **marks_of(tmp_path, "c/n0/worker/1")}
    done = subprocess.run(
        [sys.executable, "-c", SELF, tmp_path], env=env, capture_output=True, timeout=scale(60), check=False
    )
    assert (done.returncode, done.stdout) == (0, b"[]\n"), done.stderr.decode()


async def test_a_zombie_is_not_an_orphan(orphan: Orphan, tmp_path: Path) -> None:
    pid = await orphan("worker")
    os.kill(pid, 9)
    await until(lambda: gone(pid))
    assert find_own_processes("c/n0/worker/", tmp_path) == []


async def test_components_that_the_cluster_file_no_longer_has_are_ended_before_a_start(
    orphan: Orphan, tmp_path: Path
) -> None:
    here, gone_from_file = await orphan("rank/serve/0"), await orphan("rank/old/0")
    own = ComponentSpec("router", "router", Tier.ROUTER, ("true",), {}, tmp_path / "router", tmp_path / "router.log")
    names = ("router", "rank/serve/0")
    assert await clean_up(own, InstanceOwner("c/n0", tmp_path, tmp_path / "run"), names) is None
    assert not gone(here)
    await until(lambda: gone(gone_from_file))


async def test_a_component_that_a_rollout_adds_during_a_clean_up_is_not_ended(orphan: Orphan, tmp_path: Path) -> None:
    before = process_table.read_ticks() - 1
    added = await orphan("rank/new/0")
    assert not find_unlisted_processes("c/n0", tmp_path, ["router"], before)
    assert added in [p.pid for p in find_unlisted_processes("c/n0", tmp_path, ["router"], process_table.read_ticks())]


# Hundreds of orphans become children of the daemon, and none stays a zombie.


PROGRAM = """
import asyncio, json, os, subprocess, time
from yrnode.process import process_table as table
from yrnode.process.reaper import Reaper
from yrnode.process.subreaper import become_subreaper

def children():
    return [p for p in table.list_processes() if p.ppid == os.getpid()]

async def main():
    become_subreaper()
    reaper = Reaper(lambda: set())
    # They exit at different times, half of them in their own sessions, some before their parent.
    script = "i=0; while [ $i -lt 100 ]; do sleep 0.$((i % 10)) & setsid -f sleep 0.$((i % 10)); i=$((i + 1)); done"
    out = await asyncio.create_subprocess_exec("sh", "-c", script)
    most = 0
    deadline = time.monotonic() + 20
    while out.returncode is None or children():
        assert time.monotonic() < deadline, [str(p) for p in children()]
        most = max(most, len(children()))
        await asyncio.sleep(0.02)
    reaper.close()
    print(json.dumps({"most": most, "code": out.returncode}))

asyncio.run(main())
"""


def test_two_hundred_orphans_are_reaped() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, timeout=scale(60), check=False)
    assert done.returncode == 0, done.stderr.decode()
    found = json.loads(done.stdout)
    assert found["most"] >= 20, "they became children"
