"""Start the program of a component in a session and a directory of its own."""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import secrets
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from yrnode.model.cause import Reason
from yrnode.model.message import Message
from yrnode.model.spec import NIC_PLACEHOLDER, ComponentSpec
from yrnode.process import directories, instance_output, instance_token, process_table
from yrnode.process.exit import OnExit
from yrnode.process.instance import Instance
from yrnode.process.instance_record import InstanceRecord, ProcessId, get_record_path
from yrnode.process.log_rotation import DISK_FULL_ERRORS
from yrnode.process.paths import create_file
from yrnode.process.shared_memory import list_shared_memory
from yrnode.process.spawn import spawn_process
from yrnode.process.termination import kill_until_gone
from yrnode.process.user_rights import use_rights_of

_HOST_ERRORS: Mapping[int | None, Reason] = {
    **dict.fromkeys((*DISK_FULL_ERRORS, errno.EROFS), Reason.DISK_FULL),
    errno.EAGAIN: Reason.TASK_LIMIT,
    errno.ENOMEM: Reason.INSUFFICIENT_MEMORY,
}

HandOver = Callable[[ComponentSpec, InstanceRecord, int], process_table.ProcessInfo | None]
"""Turns a standby into the recorded instance, with this descriptor as its log. None if there is no usable one."""


class LaunchError(Exception):
    """The program could not be started. The message is one line, a predicate with the component as its subject."""

    def __init__(self, message: str, error: Exception | None = None) -> None:
        super().__init__(message)
        self.reason = _HOST_ERRORS.get(getattr(error, "errno", None), Reason.START_FAILED)


@dataclass(frozen=True)
class InstanceOwner:
    """The node that instances belong to. `name` is "<cluster>/<node>". `run_dir` contains their records."""

    name: str
    state_dir: Path
    run_dir: Path


def create_instance_id() -> str:
    return secrets.token_hex(4)


def launch_instance(
    spec: ComponentSpec,
    generation: int,
    owner: InstanceOwner,
    on_exit: OnExit,
    values: Mapping[str, str],
    group_generation: int = 0,
    instance_id: str = "",
    hand_over: HandOver | None = None,
    stdin: int = subprocess.DEVNULL,
    record_path: Path | None = None,
) -> tuple[Instance, process_table.ProcessInfo]:
    """Start the program. If that fails, nothing runs, and LaunchError is raised.

    Called in a thread. Back on the event loop, the caller passes the process to `Instance.watch_launched`.
    `values` replace whole arguments that are known only now, such as an RPC port. `record_path`: for an
    instance that a later yrnode must not adopt yet.
    """
    if spec.account is not None and spec.account.uid < 0:
        raise LaunchError(
            Message(
                "cannot start {}: this host has no user {}",
                "无法启动 {}：本机没有用户 {}",
                spec.argv[0],
                spec.account.name,
            )
        )
    argv = [values.get(argument, argument) for argument in spec.argv]
    path = record_path or get_record_path(owner.run_dir, spec.name)
    try:
        instance = instance_id or create_instance_id()
        record = create_record(spec.name, owner, instance, (generation, group_generation), process_table.read_ticks())
        record = replace(record, previous_shared_memory=list_shared_memory())
        # Before the program starts: if yrnode ends now, the next one finds the process by the mark in the record.
        record.save(path)
        spec.log_file.parent.mkdir(parents=True, exist_ok=True)
        # Not readable for everyone: engines log their arguments, which may contain keys.
        with open(spec.log_file, "ab", opener=lambda path, flags: os.open(path, flags, 0o640)) as log:
            log.write(instance_output.format_header(spec.name, record.instance, generation))
            log.flush()
            file = os.fstat(log.fileno())
            # A program that writes to /dev/stderr opens the file again, so it has to belong to the component's user.
            uid, gid = (spec.account.uid, spec.account.gid) if spec.account else (os.geteuid(), os.getegid())
            if file.st_uid != uid:
                os.fchown(log.fileno(), uid, gid)
            _prepare_files(spec, instance)
            process = hand_over(replace(spec, argv=tuple(argv)), record, log.fileno()) if hand_over else None
            process = process or _execute(spec, argv, record, stdin, log)
    except (OSError, ValueError) as e:
        # ValueError: an argument or a variable contains a zero byte.
        with contextlib.suppress(OSError):
            path.unlink()
        problem = f"{e.strerror} ({e.filename})" if isinstance(e, OSError) else str(e)
        raise LaunchError(Message("cannot start {}: {}", "无法启动 {}：{}", argv[0], problem), e) from e
    if process is None:
        raise LaunchError(
            Message("cannot start {}: its process has disappeared", "无法启动 {}：其进程已消失", argv[0])
        )
    process_id = ProcessId.from_process(process)
    main = None if spec.uses_launcher else process_id
    record = replace(record, launcher=process_id, main=main, log_file=(file.st_dev, file.st_ino))
    try:
        record.save(path)
    except OSError as e:
        # Without a record, a later yrnode might not recognize the process.
        kill_until_gone(lambda: [process] if process_table.is_running(process) else [])
        with contextlib.suppress(ChildProcessError):
            os.waitpid(process.pid, os.WNOHANG)
        raise LaunchError(
            Message(
                "cannot start: its record cannot be written: {} ({})",
                "无法启动：无法写入其记录：{}（{}）",
                e.strerror,
                e.filename,
            ),
            e,
        ) from e
    return Instance(spec, record, path, on_exit), process


def create_record(
    component: str, owner: InstanceOwner, instance: str, generations: tuple[int, int], started_ticks: int
) -> InstanceRecord:
    """Return the record of an instance without its processes. `generations`: the instance's and that of its group."""
    mark = f"{owner.name}/{component}/{instance}"
    token = instance_token.make_token(owner.state_dir, mark, *generations)
    boot_id = process_table.read_boot_id()
    record = InstanceRecord(component, instance, generations[0], mark, str(owner.state_dir), boot_id, started_ticks)
    return replace(record, group_generation=generations[1], token=token)


def build_environment(spec: ComponentSpec, record: InstanceRecord) -> dict[str, str]:
    """Return the whole environment of the program: it inherits nothing from yrnode."""
    variables = {name: value for name, value in spec.env.items() if value != NIC_PLACEHOLDER}
    marks = record.marks.to_environment()
    # A mark comes first: vLLM's processes get no titles if a library sets the first variable again, as PyTorch does.
    return marks | variables | marks


def _prepare_files(spec: ComponentSpec, instance: str) -> None:
    directories.prepare_directories(spec)
    with use_rights_of(spec.account):
        if spec.instances_dir is not None:
            (spec.instances_dir / instance).mkdir()
        for path, text in spec.files.items():
            with open(create_file(path, 0o600), "w") as file:
                file.write(text)


def _execute(
    spec: ComponentSpec, argv: list[str], record: InstanceRecord, stdin: int, log: IO[bytes]
) -> process_table.ProcessInfo | None:
    options: dict[str, Any] = {"cwd": spec.working_dir, "env": build_environment(spec, record)}
    if spec.account is not None:
        options |= {"user": spec.account.uid, "group": spec.account.gid, "extra_groups": spec.account.groups}
    if spec.filter_group is not None:
        # The usual group gives access to the NPUs and the weights.
        usual = (spec.account.gid, *spec.account.groups) if spec.account else (os.getegid(), *os.getgroups())
        options |= {"group": spec.filter_group, "extra_groups": list(dict.fromkeys(usual))}
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if spec.needs_many_files and soft != hard:
        # After the start, another user's limit needs a capability that containers lack. This call takes no lock.
        options["preexec_fn"] = partial(resource.setrlimit, resource.RLIMIT_NOFILE, (hard, hard))
    child = spawn_process(argv, stdin=stdin, stdout=log, stderr=log, start_new_session=True, **options)
    # The instance's ExitWatcher reaps the process. Popen must not do it.
    child.returncode = 0
    return process_table.read_process(child.pid)
