"""The start of a component: its session, environment, directory, log and files, and starts that fail."""

from __future__ import annotations

import contextlib
import os
import resource
import stat
from pathlib import Path
from typing import Any

import pytest

from tests.process.process_lab import NAME, ProcessLab, launch_and_watch
from tests.support.tmpfs import tmpfs
from tests.support.waiting import until
from yrnode.model.cause import Reason
from yrnode.process import process_table
from yrnode.process.exit import ProcessExit
from yrnode.process.instance_output import MAX_OUTPUT_BYTES, format_header, read_instance_output
from yrnode.process.launch import LaunchError

UP = ": >up; exec sleep 60"


def fds() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.parametrize("needs_many_files", [False, True])
async def test_the_limit_of_open_files(process_lab: ProcessLab, needs_many_files: bool) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
    try:
        instance = await process_lab.start_until_up(UP, needs_many_files=needs_many_files)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert resource.prlimit(instance.pid, resource.RLIMIT_NOFILE) == (hard if needs_many_files else hard - 1, hard)


async def test_a_component_has_its_own_session_directory_and_environment(process_lab: ProcessLab) -> None:
    instance = await process_lab.start_until_up(UP, generation=4)
    pid = instance.pid
    assert pid is not None
    proc = process_table.read_process(pid)
    assert proc is not None
    assert (proc.session_id, os.getpgid(pid), proc.ppid) == (pid, pid, os.getpid())
    assert instance.record.mark == f"{NAME}/worker/{instance.id}"
    # While the shell executes `sleep`, its environment is empty for an instant.
    await until(lambda: process_table.format_command(pid) == "sleep 60")
    assert process_table.read_marks(pid) == (instance.record.mark, str(process_lab.home), instance.record.token)
    assert Path(f"/proc/{pid}/cwd").resolve() == process_lab.home / "worker"
    environ = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    names = {e.split(b"=")[0].decode() for e in environ if e}
    own = {
        "PATH",
        "PYTHON",
        *(f"YRNODE_{x}" for x in ("INSTANCE", "STATE_DIR", "TOKEN")),
    }
    assert names - {"PWD", "OLDPWD", "SHLVL", "_"} == own, "nothing is inherited"
    assert [m.pid for m in instance.list_processes()] == [pid]
    assert instance.watched_pids == {pid}


async def test_the_first_variable_is_one_that_no_library_sets(process_lab: ProcessLab) -> None:
    """setproctitle finds the command line through the first variable, and fails if that has been set again."""
    process_lab.start("", argv=("/usr/bin/env",), env={"TORCHINDUCTOR_CACHE_DIR": "/x", "YRNODE_INSTANCE": "forged"})
    await process_lab.wait_for_exits()
    instance = process_lab.instances[0]
    assert read_instance_output(instance.spec.log_file, instance.id)[0] == f"YRNODE_INSTANCE={instance.record.mark}"


async def test_each_instance_appends_to_the_log_after_a_header(process_lab: ProcessLab) -> None:
    first = process_lab.start("echo one; echo two >&2")
    await until(lambda: len(process_lab.exits) == 1)
    second = process_lab.start("echo three", generation=2)
    await until(lambda: len(process_lab.exits) == 2)
    assert (process_lab.home / "log/worker.log").read_text() == (
        f"--- yrnode: worker instance {first.id} generation 1\none\ntwo\n"
        f"--- yrnode: worker instance {second.id} generation 2\nthree\n"
    )
    assert read_instance_output(second.spec.log_file, second.id) == ["three"]


async def test_standard_input_is_empty(process_lab: ProcessLab) -> None:
    process_lab.start("cat; echo end of input")
    await process_lab.wait_for_exits()
    assert (process_lab.home / "log/worker.log").read_text().endswith("end of input\n")


async def test_files_and_directories_exist_when_the_program_starts(process_lab: ProcessLab) -> None:
    run = process_lab.home / "run/worker"
    config = process_lab.home / "worker/config.json"
    script = f"test -d {run} && test $(cat {config}) = text"
    process_lab.start(script, created_dirs=(run,), files={config: "text\n"})
    assert await process_lab.wait_for_exits() == [ProcessExit(code=0)]


async def test_values_replace_whole_arguments_only(process_lab: ProcessLab) -> None:
    spec = process_lab.spec("", argv=("/bin/sh", "-c", 'echo "$@"', "sh", "<rpc_port>", "--x=<rpc_port>"))
    instance = launch_and_watch(spec, 1, process_lab.owner, process_lab.exits.append, {"<rpc_port>": "20001"})
    process_lab.instances.append(instance)
    await process_lab.wait_for_exits()
    assert read_instance_output(spec.log_file, instance.id) == ["20001 --x=<rpc_port>"]


def unwritable(home: Path) -> dict[str, Any]:
    (home / "file").write_text("")
    return {"working_dir": home / "file/worker"}


def not_executable(home: Path) -> dict[str, Any]:
    script = home / "script"
    script.write_text("#!/bin/sh\n")
    script.chmod(stat.S_IRUSR)
    return {"argv": (str(script),)}


def no_interpreter(home: Path) -> dict[str, Any]:
    script = home / "script"
    script.write_text("#!/no/such/python\n")
    script.chmod(stat.S_IRWXU)
    return {"argv": (str(script),)}


CANNOT = {
    "missing": (lambda home: {"argv": ("/no/such/program", "x")}, r"/no/such/program: No such file"),
    "not executable": (not_executable, r"script: Permission denied"),
    "no interpreter": (no_interpreter, r"script: No such file"),
    "unwritable directory": (unwritable, r"Not a directory \(.*/file/worker\)"),
    "log is a directory": (lambda home: {"log_file": home}, r"Is a directory"),
    "a file that cannot be written": (lambda home: {"files": {home / "no/x": ""}}, r"No such file.*no/x"),
    "a word with a zero byte": (lambda home: {"argv": ("/bin/echo", "a\0b")}, r"/bin/echo: embedded null byte"),
    "too many words": (lambda home: {"argv": ("/bin/echo", *["x" * 100_000] * 100)}, r"Argument list too long"),
}


@pytest.mark.parametrize("case", CANNOT)
async def test_a_failed_start_reports_why_and_leaves_nothing_open(process_lab: ProcessLab, case: str) -> None:
    facts, words = CANNOT[case]
    made = facts(process_lab.home)
    process_lab.spec("true")
    before = fds()
    with pytest.raises(LaunchError, match=f"^cannot start .*{words}"):
        process_lab.start("true", **made)
    assert fds() == before
    assert process_lab.exits == []


async def test_a_full_disk_differs_from_other_failed_starts(process_lab: ProcessLab) -> None:
    with tmpfs("64k") as small:
        with contextlib.suppress(OSError), open(small / "all", "wb") as f:
            f.write(b"x" * 200_000)
        with pytest.raises(LaunchError, match="No space left on device") as full:
            process_lab.start("exec sleep 60", files={small / "config": "x" * 5000})
        assert full.value.reason is Reason.DISK_FULL
    with pytest.raises(LaunchError) as missing:
        process_lab.start("", argv=("/no/such/program",))
    assert missing.value.reason is Reason.START_FAILED


async def test_a_start_leaves_no_descriptor_open(process_lab: ProcessLab) -> None:
    before = fds()
    process_lab.start("true")
    assert fds() == before + 1, "one pidfd"
    await process_lab.wait_for_exits()
    assert fds() == before


def test_only_the_output_of_one_instance_is_read(tmp_path: Path) -> None:
    log = tmp_path / "x.log"
    assert read_instance_output(log, "a") == []
    log.write_bytes(format_header("x", "a", 1) + b"of a\n" + format_header("x", "b", 2) + b"of b\n\xff\nend")
    assert read_instance_output(log, "b") == ["of b", "�", "end"]
    # The header is before the part that is read.
    log.write_bytes(format_header("x", "c", 3) + b"long\n" * MAX_OUTPUT_BYTES + b"last\n")
    assert read_instance_output(log, "c")[-2:] == ["long", "last"]
    assert len(read_instance_output(log, "c")) < MAX_OUTPUT_BYTES / 4
