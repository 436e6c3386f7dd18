"""Make dscli give the worker the access keys in its environment. It runs as dscli's `sitecustomize`.

The worker takes its keys only as arguments, and every user of the host can read a command line. So the worker starts
with two empty arguments, and is held before its first instruction. Its pointers to them are then set to the values in
its environment, which only its own user can read.

It imports nothing from yrnode, because dscli may have another Python.
"""

from __future__ import annotations

import atexit
import ctypes
import importlib.machinery
import importlib.util
import os
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

WORKER = "datasystem_worker"
VARIABLES = {"--system_access_key": "DATASYSTEM_ACCESS_KEY", "--system_secret_key": "DATASYSTEM_SECRET_KEY"}
"""By the worker's flag, the variable that has its value."""
REPORT_VARIABLE = "YRNODE_REPORT_KEYS"
REPORT = "yrnode: the worker takes access keys"
"""With that variable, dscli prints this at its end if its worker would get the keys."""

_TRACE_ME, _CONTINUE, _DETACH = 0, 7, 17
_POINTER = struct.Struct("P")
_STACK_FIELD, _ENVIRONMENT_FIELD = 25, 47
"""The positions of `startstack` and `env_start` in /proc/PID/stat, counted from the field after the name."""
_LIBC = ctypes.CDLL(None, use_errno=True)


class WorkerProcess(subprocess.Popen[Any]):
    """A `Popen` that adds the keys if it starts a worker."""

    def __init__(self, args: Any, *more: Any, **options: Any) -> None:
        worker = _find_worker(args)
        if worker is None or not takes_keys(worker.parent):
            super().__init__(args, *more, **options)
            return
        try:
            empty = [word for flag in VARIABLES for word in (flag, "")]
            super().__init__([*args, *empty], *more, **{**options, "preexec_fn": lambda: _trace(_TRACE_ME, 0)})
            self._point_to_keys(worker, wrappers=int(args[0] != str(worker)))
        except (OSError, subprocess.SubprocessError) as e:
            sys.stderr.write(f"yrnode: the keys are on the worker's command line until it erases them: {e}\n")
            keys = [f"{flag}={os.environ[variable]}" for flag, variable in VARIABLES.items()]
            super().__init__([*args, *keys], *more, **options)

    def _point_to_keys(self, worker: Path, wrappers: int) -> None:
        """Follow the process through its wrappers, such as numactl, and release it as a worker that has the keys."""
        try:
            for remaining in range(wrappers, -1, -1):
                status = os.waitpid(self.pid, 0)[1]
                if not os.WIFSTOPPED(status):
                    self.returncode = os.waitstatus_to_exitcode(status)
                    return
                if remaining:
                    _trace(_CONTINUE, self.pid)
            if not worker.samefile(f"/proc/{self.pid}/exe"):
                raise OSError(f"{worker} is run by another program")
            _redirect_arguments(self.pid)
            _trace(_DETACH, self.pid)
        except OSError:
            self.kill()
            self.wait()
            raise


def takes_keys(package: Path) -> bool:
    """Whether the worker in this directory has the flags. It would exit on an unknown one."""
    path = package / "worker_config.json"
    defaults = path.read_text("utf-8") if path.exists() else ""
    return all(f'"{flag.lstrip("-")}"' in defaults for flag in VARIABLES)


def _find_worker(args: object) -> Path | None:
    words = args if isinstance(args, list) else ()
    return next((Path(word) for word in words if str(word).startswith("/") and Path(word).name == WORKER), None)


def _trace(request: int, pid: int) -> None:
    if _LIBC.ptrace(request, pid, None, None) != 0:
        raise OSError(ctypes.get_errno(), "ptrace has failed")


def _redirect_arguments(pid: int) -> None:
    """Point the values of the last flags to the variables. A new stack has `argc`, followed by `argv`."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    stack, environment = int(fields[_STACK_FIELD]), int(fields[_ENVIRONMENT_FIELD])
    variables = b"\0" + Path(f"/proc/{pid}/environ").read_bytes()
    count = Path(f"/proc/{pid}/cmdline").read_bytes().count(b"\0")
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        memory.seek(stack)
        if memory.read(_POINTER.size) != _POINTER.pack(count):
            raise OSError("the worker's arguments were not found")
        for index, variable in zip(range(count - 3, count, 2), VARIABLES.values()):  # noqa: B905  Python 3.9
            name = f"{variable}=".encode()
            memory.seek(stack + (1 + index) * _POINTER.size)
            memory.write(_POINTER.pack(environment + variables.index(b"\0" + name) + len(name)))


def _report_support() -> None:
    package = sys.modules.get("yr.datasystem")
    if package is not None and takes_keys(Path(str(package.__file__)).parent):
        sys.stdout.write(f"{REPORT}\n")


def _run_hidden_module() -> None:
    """Run the installation's own `sitecustomize`, if it has one."""
    others = [path for path in sys.path if Path(path) != Path(__file__).parent]
    spec = importlib.machinery.PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if __name__ == "sitecustomize":
    subprocess.Popen = WorkerProcess  # type: ignore[misc]
    if REPORT_VARIABLE in os.environ:
        atexit.register(_report_support)
    _run_hidden_module()
