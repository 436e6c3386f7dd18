"""The far end of an ssh connection. It calls its functions by name, so no value of a user passes through a shell.

A request is a line of JSON and `size` bytes of data. This runs before yrnode is there, and with Python 3.7 or later.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import io
import json
import os
import select
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import time
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

PREFIX = "yrnode-agent "
"""Begins each reply, to distinguish it from what a login script prints."""
HEARTBEAT = b"\n"
LEASE_S = 40.0
"""How long an agent that has locked its host waits for a request or a heartbeat before it exits."""
LOCK_TIMEOUT_S = 15.0
CHUNK_BYTES = 65536
EXIT_TIMEOUT_S = 60.0
PERIOD_S = 1.0
_STEP_RUNNER = """
import os, signal, subprocess, sys
timeout_s, argv = float(sys.argv[1]), sys.argv[2:]
try:
    process = subprocess.Popen(argv, start_new_session=True)
    sys.exit(process.wait(timeout_s))
except OSError as e:
    sys.exit(f"{argv[0]}: {e.strerror}")
except subprocess.TimeoutExpired:
    os.killpg(process.pid, signal.SIGKILL)
    sys.exit(f"{argv[0]} did not finish within {timeout_s:.0f} s")
"""
"""A script that runs the command of `run_step`, and holds the host's locks until it ends.

The command does not inherit them, because a container's monitor process would keep them.
"""
_at_exit = contextlib.ExitStack()
_locks: list[int] = []
_lease_ended = threading.Event()


def open_stage(path: str, lease_s: float) -> str:
    """Lock the host, and create a directory that lasts as long as the lease. A parent with other content is kept.

    Return a path there that is locked during this lease, and never during another one.
    """
    stage = Path(path)
    end = f"if that run lost its connection, its lease expires within {lease_s:.0f} s, or after its current step"
    _lock(str(stage.parents[1]), f"another yrnode init, deploy or check --all is using this host; {end}")
    shutil.rmtree(stage, ignore_errors=True)
    _at_exit.callback(_remove_stage, stage)
    stage.mkdir(parents=True)
    lease = stage / f"lease-{os.urandom(8).hex()}"
    lease.mkdir()
    _lock(str(lease), f"another process has locked {lease}")
    _start_lease(lease_s)
    return str(lease)


def announce_deployment(installation: str) -> None:
    """Lock the installation's directory, so that the daemon can detect a running deployment.

    A node that `deploy` has drained stays stopped while that lock is held.
    """
    _lock(installation, f"another process has locked {installation}")


def _lock(directory: str, problem: str) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    _wait(lambda: _try_lock(descriptor), LOCK_TIMEOUT_S, problem)
    _locks.append(descriptor)


def _start_lease(lease_s: float) -> None:
    """Put a thread between the connection and stdin, so that silence is also noticed during a request."""
    connection = os.dup(0)
    reader, writer = os.pipe()
    os.dup2(reader, 0)
    os.close(reader)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    arguments = (connection, writer, lease_s, threading.get_ident())
    threading.Thread(target=_pass_requests, args=arguments, daemon=True).start()


def _pass_requests(connection: int, writer: int, lease_s: float, main_thread: int) -> None:
    with open(writer, "wb") as requests:
        with contextlib.suppress(OSError):
            while select.select([connection], [], [], lease_s)[0]:
                chunk = os.read(connection, CHUNK_BYTES)
                if not chunk:
                    break
                requests.write(chunk)
                requests.flush()
            else:
                os.write(2, f"the lease has expired after {lease_s:.0f} s without a heartbeat\n".encode())
        _lease_ended.set()
        # A reply may be blocked on the cut connection. After the signal, its rest is discarded.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        signal.pthread_kill(main_thread, signal.SIGUSR1)


def _is_disconnected() -> bool:
    """Return whether the connection has ended, while a request is running.

    Without a lease there are no heartbeats, so stdin is then readable only at its end.
    """
    return _lease_ended.is_set() if _locks else bool(select.select([0], [], [], 0)[0])


def _remove_stage(stage: Path) -> None:
    shutil.rmtree(stage, ignore_errors=True)
    with contextlib.suppress(OSError):
        stage.parent.rmdir()


def create_scratch() -> str:
    """Create a private directory that lasts as long as the connection."""
    return _at_exit.enter_context(tempfile.TemporaryDirectory(prefix="yrnode-"))


def create_directory(path: str, mode: int) -> None:
    os.makedirs(path, mode, exist_ok=True)


def find(*patterns: str) -> list[str]:
    return [path for pattern in patterns for path in sorted(glob.glob(pattern)) if os.path.exists(path)]


def which(name: str) -> str | None:
    return shutil.which(name)


def get_python() -> str:
    return sys.executable


def has_address(address: str) -> bool:
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.bind((address, 0))
        return True
    return False


def load(source: str) -> None:
    """Execute the source of another module here, so that requests can call its functions too."""
    exec(source, globals())  # noqa: S102  it has the same origin as this file


def hand_over(source: str) -> None:
    """Run a Python script in the agent's place. It has the connection's stdin and stdout from now on."""
    _reply(result=None)
    exec(source, {"__name__": "__main__"})  # noqa: S102  it has the same origin as this file
    sys.exit()


def read_link(path: str) -> str:
    return os.readlink(path) if os.path.islink(path) else ""


def read(*paths: str) -> list[str | None]:
    """Return the content of each file in hex, or None for a missing one."""
    return [Path(path).read_bytes().hex() if os.path.isfile(path) else None for path in paths]


def write(path: str, mode: int, data: bytes = b"") -> None:
    new = _prepare_new(path)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(new, path)


def overwrite(path: str, mode: int, data: bytes = b"") -> None:
    """Write a file in place. That keeps its inode, so a container that has mounted the file sees the change."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
        os.fchmod(file.fileno(), mode)
        file.write(data)
        file.truncate()
        os.fsync(file.fileno())


def link(path: str, target: str) -> None:
    if read_link(path) != target:
        new = _prepare_new(path)
        os.symlink(target, new)
        os.replace(new, path)


def _prepare_new(path: str) -> str:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    new = f"{path}.yrnode-new"
    remove_file(new)
    _at_exit.callback(remove_file, new)
    return new


def remove_file(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)


def unzip(directory: str, data: bytes) -> None:
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for member in archive.infolist():
            path = archive.extract(member, directory)
            # The datasystem's wheel gives rights only to the owner, but ranks may run as other users.
            if member.external_attr >> 16 & stat.S_IXUSR:
                os.chmod(path, 0o755)  # noqa: S103  a program


def run(argv: list[str], timeout_s: float, is_followed: bool) -> tuple[int, str, str]:
    """Run a command, and return its exit code, stdout and stderr.

    With `is_followed`, each line of stdout is also sent while the command runs.
    """
    pipe = subprocess.PIPE
    process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, start_new_session=True)
    deadline = time.monotonic() + timeout_s
    reported = 0
    while time.monotonic() < deadline and not _is_disconnected():
        try:
            out, err = process.communicate(timeout=PERIOD_S)
        except subprocess.TimeoutExpired as e:
            out, err = e.output or b"", None
        text = out.decode(errors="replace")
        for line in text.split("\n")[reported:-1] if is_followed else ():
            _reply(line=line)
            reported += 1
        if err is not None:
            return process.returncode, text, err.decode(errors="replace")
    os.killpg(process.pid, signal.SIGTERM)
    raise TimeoutError(f"{argv[0]} did not finish within {timeout_s:.0f} s")


def run_step(argv: list[str], timeout_s: float) -> tuple[int, str, str]:
    """Run a command that outlives the connection and this process, and return what `run` does.

    The host stays locked until the command ends.
    """
    runner = [sys.executable, "-I", "-B", "-c", _STEP_RUNNER, str(timeout_s), *argv]
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        code = subprocess.Popen(
            runner, stdin=subprocess.DEVNULL, stdout=out, stderr=err, pass_fds=_locks, start_new_session=True
        ).wait()
        out.seek(0)
        err.seek(0)
        return code, out.read().decode(errors="replace"), err.read().decode(errors="replace")


def start_daemon(argv: list[str], env: dict[str, str], working_dir: str, log: str, lock: str) -> None:
    """Start the daemon, after ending the one that holds `lock`, if any.

    Both are one request, so that an interruption does not leave the host without a daemon.
    """
    os.makedirs(os.path.dirname(log), mode=0o750, exist_ok=True)
    with open(log, "ab") as out:
        pid = find_daemon(lock)
        if pid:
            parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
            variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            is_below_init = f"YRNODE_INIT_PID={parent}".encode() in variables
            # The init process still runs the previous version, and would start that again.
            if is_below_init and parent != 1:
                os.kill(parent, signal.SIGKILL)
            os.kill(pid, signal.SIGUSR1)
            if is_below_init and parent == 1:
                return
            _wait(lambda: not is_locked(lock), EXIT_TIMEOUT_S, f"the daemon with pid {pid} did not exit")
        process = subprocess.Popen(
            argv, env=env, cwd=working_dir, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )
    _wait(lambda: is_locked(lock) or process.poll() is not None, 3 * EXIT_TIMEOUT_S, f"yrnode hangs; see {log}")
    if process.returncode is not None:
        raise OSError("yrnode did not start: " + Path(log).read_text(errors="replace").strip().rpartition("\n")[2])


def find_daemon(lock: str) -> int | None:
    """Return the pid of the daemon that holds the lock file, or None if it is not locked.

    A daemon in a container writes a pid that belongs to another process here, so the pid is checked.
    """
    if not is_locked(lock):
        return None
    pid = Path(lock).read_text().strip()
    for descriptor in glob.glob(f"/proc/{pid}/fd/*") if pid.isdecimal() else ():
        with contextlib.suppress(OSError):
            if os.path.samefile(descriptor, lock):
                return int(pid)
    raise OSError(f"an unknown process holds {lock}, perhaps a yrnode in another container; stop it")


def is_locked(path: str) -> bool:
    with contextlib.suppress(FileNotFoundError), open(path) as file:
        return not _try_lock(file.fileno())
    return False


def _try_lock(descriptor: int) -> bool:
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _wait(condition: Callable[[], bool], timeout_s: float, problem: str) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(problem)
        time.sleep(PERIOD_S / 10)


def _reply(**message: Any) -> None:
    # After the end of the connection, the present request is still completed.
    with contextlib.suppress(OSError):
        print(f"\n{PREFIX}{json.dumps(message)}", flush=True)


def main() -> None:
    os.chdir("/")
    os.umask(0o022)
    os.environ["PATH"] = f"{os.environ.get('PATH') or os.defpath}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin"
    with _at_exit:
        _reply(result=sys.argv[1:])
        for line in sys.stdin.buffer:
            if _lease_ended.is_set():
                return
            if line == HEARTBEAT:
                continue
            name, arguments, size = json.loads(line)
            data = sys.stdin.buffer.read(size)
            if len(data) < size:
                return
            try:
                _reply(result=globals()[name](*arguments, *([data] if data else [])))
            except OSError as e:
                subject = arguments[0] if arguments else name
                _reply(error=f"{e.filename or subject}: {e.strerror}" if e.strerror else str(e))


if __name__ == "__main__":
    main()
