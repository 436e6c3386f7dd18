"""Spares the engines and workers of a rank their imports. It runs in a standby, so it must not import yrnode.

vLLM spawns them, because a copy of the running server could inherit an initialised device or the lock of a thread.
A standby has neither. So before it runs vLLM, it forks a template, and a copy of that replaces each new interpreter:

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
"""Of processes that spawn others: the server and its engines."""
MAX_DESCRIPTORS = 250
PR_SET_CHILD_SUBREAPER = 36
_SPAWN_FLAG = "--multiprocessing-fork"
_start_interpreter = multiprocessing.util.spawnv_passfds


def start_templates() -> str | None:
    """Return None in the caller. It returns again in each copy, with the code that the interpreter would run."""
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
    """Return what a copy would share with this process, or lack."""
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
        """Takes the place of the function with which multiprocessing starts an interpreter."""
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
    """Meanwhile, a descendant whose parent exits becomes a child of this process."""
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl failed")
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def serve_requests(connection: socket.socket) -> tuple[str, list[int]]:
    """Returns only in a copy, with its code and its pipes. The template exits when its parent has exited."""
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
    """Like os.fork, but through a process that exits at once."""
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
    """Return the descriptors apart from the output."""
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
