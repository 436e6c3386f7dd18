"""The standby of one rank: a process that imports vLLM in advance, and becomes the rank's next instance.

1. It is launched like a component `rank/serve/0.standby`, with the rank's user and environment, but with its own
   marks, record, directory and log. So the rank's stop and clean-up do not affect it.
2. After the imports it listens on `run_dir/rank-serve-0.standby.sock`, to which only yrnode's user can connect.
3. At the rank's start, yrnode sends it the command line, the marks, the directory and the open log of the instance.
4. It replaces its own by these, also in /proc, and runs vLLM. Now only its age differs from an ordinary instance.
5. The processes that vLLM spawns do not import it either: see `standby_template.py`.

If a step fails, the standby is killed, and the rank starts without it. All calls block.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import socket
import threading
from dataclasses import replace
from pathlib import Path

from yrnode.injected.standby import standby_program
from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import StandbyState, StandbyStatus, get_standby_name
from yrnode.process import json_file, process_table, termination
from yrnode.process.adoption import find_marked_record
from yrnode.process.instance_output import read_instance_output
from yrnode.process.instance_record import InstanceRecord, get_record_path, load_record
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.process.ownership import list_instance_processes
from yrnode.process.paths import read_text
from yrnode.process.process_table import ProcessInfo

log = logging.getLogger("yrnode.node")

ANSWER_TIMEOUT_S = 5.0
"""How long the start of a rank waits for its standby."""
_MAX_ANSWER_BYTES = 500
_MARK_BYTES = 1000
"""Enough for the marks without the state directory, which they have twice."""


class Standby:
    """Starts, observes and hands over the standby process of one rank.

    Except for `hand_over`, the caller holds `lock`. `record` is None while there is no process.
    """

    def __init__(self, rank: ComponentSpec, owner: InstanceOwner) -> None:
        self.lock = threading.Lock()
        self.record: InstanceRecord | None = None
        self.failed_output: list[str] = []
        """The output of the last process, if it has exited before it was ready."""
        self._rank = rank.name
        self._spec = _derive_spec(rank)
        self._owner = owner
        self._record_path = get_record_path(owner.run_dir, self._spec.name)
        self._socket_path = self._record_path.with_suffix(".sock")
        self._has_searched = False
        self._is_waiting = False

    @property
    def log_file(self) -> Path:
        return self._spec.log_file

    def adopt_process(self) -> None:
        """Continue with the process that an earlier yrnode or a failed launch has left running, if any."""
        if self._has_searched:
            return
        self.record = find_marked_record(self._spec, self._owner)
        self._has_searched = True
        if self.record is None:
            self._remove_files()
            return
        with contextlib.suppress(json_file.UnreadableFile):
            if (saved := load_record(self._record_path)) and saved.mark == self.record.mark and saved.digests:
                self.record = saved
                return
        self.end_process("its record was lost")

    def start_process(self, rank: ComponentSpec, python: tuple[str, ...], module: str, script: str) -> None:
        """Launch the standby of a rank.

        `python`: the command that starts the rank's interpreter. Raises LaunchError or OSError.
        """
        # Passed as text: the rank's user may be unable to read yrnode's files. The blanks reserve room in /proc.
        source = Path(standby_program.__file__).read_text()
        template = Path(standby_program.__file__).with_name("standby_template.py").read_text()
        argv = (*python, "-c", source, self._spec.name, module, script, template, " " * len(" ".join(rank.argv)))
        reserve = " " * (_MARK_BYTES + 2 * len(bytes(self._owner.state_dir)))
        spec = replace(_derive_spec(rank), argv=argv, env={**rank.env, standby_program.RESERVE_VARIABLE: reserve})
        self._remove_files()
        spec.log_file.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(self._socket_path))
            self._socket_path.chmod(0o600)
            # If the launch fails half-way, `adopt_process` finds the process by its marks and ends it.
            self._has_searched = False
            # Its exit is not watched, so the Reaper reaps it.
            instance, _ = launch_instance(spec, 0, self._owner, lambda _: None, {}, stdin=listener.fileno())
        self.record = replace(instance.record, digests=_compute_digests(rank))
        self._is_waiting = False
        self.failed_output = []
        self._has_searched = True
        self.record.save(self._record_path)

    def read_status(self) -> StandbyStatus | None:
        """Return the standby's status, or None without a process. Clean up after one that has exited."""
        if self.record is None:
            return None
        process = self.record.main.find_process() if self.record.main else None
        if process is None or process.has_exited:
            output = read_instance_output(self._spec.log_file, self.record.instance)
            self.failed_output = [] if self._is_waiting else output
            self.end_process(f"it has exited{f'; see {self._spec.log_file}' if output else ''}")
            return None
        if not self._is_waiting:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
                self._connect(connection)
                self._is_waiting = True
        state = StandbyState.WAITING if self._is_waiting else StandbyState.IMPORTING
        return StandbyStatus(state, process.pid, process_table.read_resident_bytes(process.pid))

    def describe_change(self, rank: ComponentSpec) -> str:
        """Return why the process cannot become this rank, or an empty string."""
        digests = _compute_digests(rank)
        changed = [key for key in digests if self.record is not None and self.record.digests.get(key) != digests[key]]
        return f"its {' and '.join(changed)} changed" if changed else ""

    def end_process(self, reason: str) -> None:
        """End the standby with SIGKILL, because it has nothing to finish."""
        if self.record is not None:
            log.info("%s standby stopped: %s", self._rank, reason)
            self._kill_processes()
        self._remove_files()

    def hand_over(self, rank: ComponentSpec, record: InstanceRecord, log_fd: int) -> ProcessInfo | None:
        """Turn the standby into the recorded instance of the rank. None if the start must be an ordinary one."""
        if not self.lock.acquire(timeout=ANSWER_TIMEOUT_S):
            log.info("%s starts without a standby: it was busy for %g s", self._rank, ANSWER_TIMEOUT_S)
            return None
        try:
            process = self._request_start(rank, record, log_fd)
            log.info("%s starts from its standby (pid %d)", self._rank, process.pid)
            self.record = None
        except (_Unusable, OSError) as e:
            reason = f"it does not respond ({e})" if isinstance(e, OSError) else e
            log.info("%s starts without a standby: %s", self._rank, reason)
            process = None
            self._kill_processes()
        finally:
            self._remove_files()
            self.lock.release()
        return process

    def _request_start(self, rank: ComponentSpec, record: InstanceRecord, log_fd: int) -> ProcessInfo:
        self.adopt_process()
        status = self.read_status()
        if status is None or self.record is None:
            raise _Unusable("none is running")
        # Compared here, because the process of an earlier user must not get the request.
        if change := self.describe_change(rank):
            raise _Unusable(change)
        if status.state is StandbyState.IMPORTING:
            raise _Unusable("it was still importing vLLM")
        request = {"argv": rank.argv, "marks": record.marks.to_environment(), "directory": str(rank.working_dir)}
        request["arguments"] = rank.arguments
        with socket.socket(socket.AF_UNIX) as connection:
            self._connect(connection)
            socket.send_fds(connection, [b" "], [log_fd])
            connection.sendall(json.dumps(request).encode() + b"\n")
            answer = connection.recv(_MAX_ANSWER_BYTES)
        process = process_table.read_process(status.pid)
        if answer != standby_program.ACCEPTED:
            raise _Unusable(" ".join(answer.decode("utf-8", "replace").split()) or "it has exited")
        if process is None:
            raise _Unusable("it has exited")
        return process

    def _connect(self, connection: socket.socket) -> None:
        connection.settimeout(ANSWER_TIMEOUT_S)
        connection.connect(str(self._socket_path))

    def _kill_processes(self) -> None:
        if (record := self.record) is not None:
            termination.kill_until_gone(lambda: list_instance_processes(record))
        self.record = None

    def _remove_files(self) -> None:
        for path in (self._record_path, self._socket_path):
            with contextlib.suppress(OSError):
                path.unlink()


class _Unusable(Exception):
    """The standby cannot become the rank. The message is the reason."""


def _derive_spec(rank: ComponentSpec) -> ComponentSpec:
    directory = rank.working_dir.with_name(get_standby_name(rank.working_dir.name))
    log_file = rank.log_file.with_name(f"{directory.name}.log")
    name = get_standby_name(rank.name)
    standby = ComponentSpec(name, "standby", rank.tier, (), {}, directory, log_file)
    return replace(standby, account=rank.account, filter_group=rank.filter_group)


def _compute_digests(rank: ComponentSpec) -> dict[str, str]:
    """Hash everything that a process gets at its start and that the request does not replace."""
    settings = {
        "program": rank.program,
        "environment": (sorted(rank.env.items()), sorted(rank.files.items())),
        "user": (rank.account, rank.filter_group) if rank.filter_group else rank.account,
        "limits": (read_text("/proc/self/limits"), read_text("/proc/self/cgroup")),
    }
    return {key: hashlib.sha256(ascii(value).encode()).hexdigest() for key, value in settings.items()}
