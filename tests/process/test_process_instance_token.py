"""Only processes that yrnode started count as its own, whatever other users write into their environment."""

from __future__ import annotations

import os
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.process.process_lab import PATH, ProcessLab, clean_up, marks_of
from tests.support.attacker import AS_ATTACKER, UID, needs_root
from tests.support.waiting import until
from yrnode.process import instance_token, process_table
from yrnode.process.adoption import find_marked_record
from yrnode.process.instance_record import ProcessId

UP = ": >up; exec sleep 60"


def start(lab: ProcessLab, env: dict[str, str], *prefix: str) -> int:
    """A foreign process with this environment, in the component's own directory."""
    child = subprocess.Popen([*prefix, "sleep", "60"], env={**PATH, **env}, cwd=lab.home / "worker")
    return lab.kill_later(child.pid)


@needs_root
async def test_a_process_of_another_user_never_belongs_to_an_instance(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    marks = marks_of(process_lab.home, instance.record.mark)
    # Even with the token, which no other user can read.
    pid = start(process_lab, marks, *AS_ATTACKER)
    await until(lambda: process_table.format_command(pid) == "sleep 60")
    assert process_table.read_marks(pid).token == marks["YRNODE_TOKEN"]
    proc = process_table.read_process(pid)
    assert proc is not None
    assert proc.uid == UID
    assert [p.pid for p in instance.list_processes()] == [instance.pid]
    assert pid not in {
        p.pid for procs in instance_token.scan_marked_processes("", process_lab.home).values() for p in procs
    }


@pytest.mark.parametrize("token", [None, "", "0" * 64, f"{9**4000}.0.{'0' * 64}", "é", "of another instance"])
async def test_a_process_without_the_right_token_is_foreign(process_lab: ProcessLab, token: str | None) -> None:
    instance = await process_lab.start_until_up(UP)
    marks = marks_of(process_lab.home, instance.record.mark)
    if token is None:
        del marks["YRNODE_TOKEN"]
    else:
        marks["YRNODE_TOKEN"] = (
            marks_of(process_lab.home, "test/n0/worker/other")["YRNODE_TOKEN"] if " " in token else token
        )
    pid = start(process_lab, marks)
    await until(lambda: process_table.read_marks(pid).instance == instance.record.mark)
    assert [p.pid for p in instance.list_processes()] == [instance.pid]
    assert await instance.stop(0.3) == []
    instance.remove_record()
    assert await clean_up(instance.spec, process_lab.owner) is None, "it does not delay the start"
    assert find_marked_record(instance.spec, process_lab.owner) is None, "it is not adopted"
    assert process_table.read_process(pid) is not None


async def test_a_session_is_removed_from_the_record_when_its_leader_has_exited(process_lab: ProcessLab) -> None:
    """A foreign process can get its pid."""
    instance = await process_lab.start_until_up("setsid sh -c 'echo $$ > leader; exec sleep 60' & " + UP)
    leader = await process_lab.wait_for_pid("leader")
    await instance.record_leftovers()
    assert [session.pid for session in instance.record.sessions] == [leader]
    os.kill(leader, signal.SIGKILL)
    await until(lambda: len(instance.list_processes()) == 1)
    await instance.record_leftovers()
    assert instance.record.sessions == ()


async def test_a_foreign_process_in_a_reused_session_stays_foreign(process_lab: ProcessLab) -> None:
    """A daemon of the same user, which forked twice, is in a session that once belonged to a launcher."""
    instance = await process_lab.start_until_up(UP)
    leader = subprocess.Popen(
        ["sh", "-c", "sleep 60 >/dev/null & echo $!"], stdout=subprocess.PIPE, start_new_session=True
    )
    foreign = process_lab.kill_later(int(leader.communicate()[0]))
    proc = process_table.read_process(foreign)
    assert proc is not None
    assert proc.session_id == leader.pid
    instance.record = replace(instance.record, launcher=ProcessId(leader.pid, 1))
    assert foreign not in {p.pid for p in instance.list_processes()}


async def test_key_and_records_are_private(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP)
    for path in (process_lab.home / instance_token.KEY_FILE, instance.record_path):
        assert path.stat().st_mode & 0o777 == 0o600


async def test_a_recorded_instance_is_found_without_the_key(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up("setsid sleep 60 & exec sleep 60 & : >up; wait")
    members = {p.pid for p in instance.list_processes()}
    (process_lab.home / instance_token.KEY_FILE).unlink()
    assert {p.pid for p in instance.list_processes()} == members
    assert instance_token.scan_marked_processes("", process_lab.home) == {}


def test_directories_are_passable_with_any_umask_and_links_are_replaced(tmp_path: Path) -> None:
    from yrnode.process.paths import create_file, make_passable

    before = os.umask(0o077)
    try:
        make_passable(tmp_path / "a/b")
        make_passable(tmp_path / "a/b")
    finally:
        os.umask(before)
    assert [p.stat().st_mode & 0o777 for p in (tmp_path / "a", tmp_path / "a/b")] == [0o711, 0o711]
    foreign, link = tmp_path / "foreign", tmp_path / "link"
    foreign.write_text("kept")
    link.symlink_to(foreign)
    os.close(create_file(link, 0o600))
    assert (foreign.read_text(), link.is_symlink()) == ("kept", False)
