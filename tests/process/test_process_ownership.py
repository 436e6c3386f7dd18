"""Processes that an operator starts from a component's environment have its marks, but do not belong to it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest_asyncio

from tests.process.process_lab import NAME, ProcessLab, clean_up, gone
from tests.support.waiting import until
from yrnode.model.cause import Reason
from yrnode.process import instance_record, process_table
from yrnode.process.adoption import adopt_instance, find_marked_record
from yrnode.process.cleanup import orphans
from yrnode.process.ownership import list_instance_processes

# An operator's login has no marks, but starts processes that have, as with `env $(cat /proc/PID/environ) …`.
OPERATOR = """
import json, os, pty, subprocess, sys, time
pid, home, away = sys.argv[1:]
with open(f"/proc/{pid}/environ") as f:
    env = dict(x.partition("=")[::2] for x in f.read().split(chr(0)) if x)
found = {"plain": subprocess.Popen(["sleep", "60"], env=env, cwd=home).pid}
found["daemon"] = subprocess.Popen(["sleep", "60"], env=env, cwd=away, start_new_session=True).pid
child, fd = pty.fork()
if child == 0:
    os.chdir(home)
    os.execvpe("sleep", ["sleep", "60"], env)
found["terminal"] = child
print(json.dumps(found), flush=True)
time.sleep(60)
"""


class Operator:
    def __init__(self, pid: int, home: Path, away: Path) -> None:
        argv = [sys.executable, "-S", "-c", OPERATOR, str(pid), str(home), str(away)]
        self.process = subprocess.Popen(argv, stdout=subprocess.PIPE, start_new_session=True)
        assert self.process.stdout is not None
        self.pids: dict[str, int] = json.loads(self.process.stdout.readline())

    def close(self) -> None:
        for pid in self.pids.values():
            os.kill(pid, 9)
        self.process.kill()
        with self.process:
            self.process.wait()


@pytest_asyncio.fixture
async def operator(process_lab: ProcessLab, tmp_path: Path) -> AsyncIterator[Operator]:
    instance = await process_lab.start_until_up(": >up; sleep 60 & exec sleep 60")
    found = Operator(instance.pid or 0, instance.spec.working_dir, tmp_path)
    await until(lambda: all(process_table.read_marks(p)[0] == instance.record.mark for p in found.pids.values()))
    yield found
    found.close()


async def test_processes_that_inherited_the_marks_are_not_the_instances_own(
    process_lab: ProcessLab, operator: Operator
) -> None:
    instance = process_lab.instances[0]
    members = {m.pid for m in instance.list_processes()}
    assert len(members) == 2
    found = orphans.find_marked_processes(f"{NAME}/worker/", process_lab.home, instance.spec.log_file)[
        instance.record.mark
    ]
    assert {p.pid for p in found.own} == members
    assert {p.pid for p in found.inherited} == {operator.pids["plain"], operator.pids["terminal"]}
    assert {p.pid for p in found.uncertain} == {operator.pids["daemon"]}


async def test_processes_with_inherited_marks_survive_and_an_uncertain_one_delays_the_start(
    process_lab: ProcessLab, operator: Operator
) -> None:
    instance = process_lab.instances[0]
    assert await instance.stop(0.3) == []
    instance.remove_record()
    blocked = await clean_up(instance.spec, process_lab.owner)
    assert blocked is not None
    assert blocked.reason is Reason.LEFTOVERS
    assert str(operator.pids["daemon"]) in blocked.message
    assert find_marked_record(instance.spec, process_lab.owner) is None, "it is not adopted"
    assert not any(gone(pid) for pid in operator.pids.values())
    os.kill(operator.pids["daemon"], 9)
    await until(lambda: gone(operator.pids["daemon"]))
    assert await clean_up(instance.spec, process_lab.owner) is None
    assert not any(gone(operator.pids[x]) for x in ("plain", "terminal"))


async def test_a_process_in_its_own_session_is_found_by_a_later_daemon(
    process_lab: ProcessLab, tmp_path: Path
) -> None:
    """It changes its directory and closes its output, as daemons do. Later only the record proves that it is own."""
    script = "setsid sh -c 'cd /; exec >/dev/null; sleep 60 & echo $! > \"$0/far\"; wait' $PWD & until [ -s far ]; do :; done; : >up; wait"  # noqa: E501
    instance = await process_lab.start_until_up(script)
    far = int((instance.spec.working_dir / "far").read_text())
    await instance.record_leftovers()
    kept = instance_record.load_record(instance.record_path)
    assert kept is not None
    assert len(kept.sessions) == 1
    first = instance.pid or 0
    os.kill(first, 9)
    await until(lambda: gone(first))
    later = adopt_instance(instance.spec, kept, process_lab.owner, process_lab.exits.append)
    assert later is not None
    process_lab.instances.append(later)
    assert far in {m.pid for m in list_instance_processes(kept, instance.spec.log_file)}
    assert await later.stop(0.3) == []
    assert gone(far)


async def test_a_record_of_an_earlier_boot_has_no_processes(process_lab: ProcessLab) -> None:
    """After a reboot, a foreign process may have the same pid and the same start time."""
    instance = await process_lab.start_until_up(": >up; exec sleep 60")
    assert [process.pid for process in list_instance_processes(instance.record)] == [instance.pid]
    assert list_instance_processes(replace(instance.record, boot_id="earlier")) == []


async def test_a_stop_does_not_wait_for_a_zombie_in_the_session(process_lab: ProcessLab) -> None:
    """Its parent does not reap it."""
    script = "setsid -f sleep 60; (sleep 60 & echo $! > zombie; : >up; exec sleep 60) & wait"
    instance = await process_lab.start_until_up(script)
    zombie = int((instance.spec.working_dir / "zombie").read_text())
    os.kill(zombie, 9)
    await until(lambda: (p := process_table.read_process(zombie)) is None or p.state == "Z")
    assert zombie not in {m.pid for m in instance.list_processes()}
    assert await instance.stop(0.3) == []
