"""Start the engines and workers of a rank as forks of an idle template process that has already imported vLLM.

vLLM spawns them, because a copy of the running server could inherit an initialised device or the lock of a thread. A
standby has neither. So before it runs vLLM, it forks a template, and a copy of that replaces each new interpreter:

    server ─┬─ template
            └─ engine ─┬─ template
                       └─ worker

A copy gets the parent, descriptors, variables, directory and limits that the interpreter would have. If it could
differ in any other known way, the interpreter is started as usual.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import multiprocessing.util
import os
import resource
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

ANSWER_TIMEOUT_S = 30.0
LEVELS = 2
"""The number of levels in the process tree that spawn others: the server and its engines."""
MAX_DESCRIPTORS = 250
PR_SET_CHILD_SUBREAPER = 36
_SPAWN_FLAG = "--multiprocessing-fork"
_start_interpreter = multiprocessing.util.spawnv_passfds


def start_templates() -> str | None:
    """Fork a template process, and make multiprocessing spawn its processes as copies of that.

    Like `os.fork`, this returns more than once: with None in the caller, and in each copy with the code to run.
    """
    if problem := find_unsafe_state():
        print(f"yrnode: engines and workers import vLLM themselves: {problem}", flush=True)
        return None
    variables = dict(os.environ)
    code = None
    descriptors: Sequence[int] = ()
    for _ in range(LEVELS):
        own_end, template_end = socket.socketpair()
        if os.fork():
            template_end.close()
            multiprocessing.util.spawnv_passfds = Template(own_end, variables).spawn_process
            break
        own_end.close()
        # The parent notices an exit by the end of these pipes.
        for descriptor in descriptors:
            os.close(descriptor)
        code, descriptors = serve_requests(template_end)
    return code


def find_unsafe_state() -> str:
    """Return why forking this process is unsafe, such as a thread or an open file, or an empty string."""
    # Libraries that are prepared for a fork, such as OpenBLAS, end their threads in it.
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    if len(os.listdir("/proc/self/task")) > 1:
        return "an import has started a thread"
    for descriptor in set(os.listdir("/proc/self/fd")) - {"0", "1", "2"}:
        with contextlib.suppress(FileNotFoundError):
            return f"an import has opened {os.readlink(f'/proc/self/fd/{descriptor}')}"
    return "an import has mapped a device" if b" /dev/" in Path("/proc/self/maps").read_bytes() else ""


class Template:
    """The connection to this process's template. `variables`: the environment after the imports."""

    def __init__(self, connection: socket.socket, variables: dict[str, str]) -> None:
        self._connection = connection
        connection.settimeout(ANSWER_TIMEOUT_S)
        self._variables = variables
        self._owner = os.getpid()
        self._lock = threading.Lock()

    def spawn_process(self, path: Any, args: Any, passfds: Sequence[int]) -> int:
        """Start a process as a copy of the template if that is safe, else as a new interpreter, and return its PID.

        This replaces multiprocessing's `spawnv_passfds`.
        """
        if os.getpid() == self._owner and args[-1] == _SPAWN_FLAG and os.fsdecode(path) == sys.executable:
            # An import may have read any of them, such as PYTORCH_NPU_ALLOC_CONF.
            changed = {name for name, _ in os.environ.items() ^ self._variables.items()}
            try:
                if not changed:
                    return self._request_copy(args[-2], [*{1, 2, *map(int, passfds)}])
                problem = f"{', '.join(sorted(changed))} changed after the imports"
            except TimeoutError:
                # The template may still create the copy, so a second process for the same work must not start.
                raise RuntimeError(f"yrnode: the template did not answer within {ANSWER_TIMEOUT_S:g} s") from None
            except (OSError, ValueError) as e:
                problem = f"its template does not answer ({e})"
            print(f"yrnode: a new process imports vLLM itself: {problem}", flush=True)
        return _start_interpreter(path, args, passfds)

    def _request_copy(self, code: str, descriptors: list[int]) -> int:
        request = {
            "code": code,
            "descriptors": descriptors,
            "variables": dict(os.environ),
            "directory": os.getcwd(),
            "open_files": resource.getrlimit(resource.RLIMIT_NOFILE),
            "cpus": list(os.sched_getaffinity(0)),
        }
        with self._lock, adopt_orphans():
            socket.send_fds(self._connection, [b" "], descriptors)
            self._connection.sendall(json.dumps(request).encode() + b"\n")
            return int(self._connection.recv(32))


@contextlib.contextmanager
def adopt_orphans() -> Iterator[None]:
    """Make this process a subreaper during the block: a descendant whose parent exits becomes its child."""
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl failed")
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def serve_requests(connection: socket.socket) -> tuple[str, list[int]]:
    """Run the template: fork a copy for each request, and exit when the parent has exited.

    This returns only in a copy, with the code that it must run and the descriptors of its pipes.
    """
    try:
        while received := socket.recv_fds(connection, 1, MAX_DESCRIPTORS)[1]:
            with connection.makefile("rb") as stream:
                request = json.loads(stream.readline())
            if (pid := fork_orphan()) == 0:
                connection.close()
                return request["code"], apply_request(request, received)
            for descriptor in received:
                os.close(descriptor)
            connection.sendall(b"%d" % pid)
    except BaseException:
        # Only the process that it was copied from may run the exit handlers of the imports.
        os._exit(1)
    os._exit(0)


def fork_orphan() -> int:
    """Fork like `os.fork`, but through a process that exits at once, so that a subreaper adopts the child."""
    reading, writing = os.pipe()
    with open(reading, "rb", buffering=0) as source, open(writing, "wb", buffering=0) as sink:
        if (middle := os.fork()) == 0:
            if (pid := os.fork()) == 0:
                return 0
            sink.write(b"%d" % pid)
            os._exit(0)
        sink.close()
        os.waitpid(middle, 0)
        return int(source.read(32))


def apply_request(request: dict[str, Any], received: list[int]) -> list[int]:
    """Give a copy the limits, CPUs, directory, variables and descriptors of the process that requested it.

    Return the descriptors other than stdout and stderr.
    """
    numbers: list[int] = request["descriptors"]
    resource.setrlimit(resource.RLIMIT_NOFILE, request["open_files"])
    os.sched_setaffinity(0, request["cpus"])
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["variables"])
    # A received descriptor may have the number that another one needs.
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv = ["-c", _SPAWN_FLAG]
    return [number for number in numbers if number > 2]
