"""Run a query: a function that the Python of a component calls, with that component's environment and user.

`sandbox.py` starts that Python, and `query_main.py` calls the function.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from yrnode.model.redaction import shorten_text
from yrnode.model.spec import NIC_PLACEHOLDER, ComponentSpec
from yrnode.process.command_output import OutputTooLong, read_command_output
from yrnode.process.python_command import build_script_command
from yrnode.process.spawn import spawn_process
from yrnode.programs.base.preflight import query_library
from yrnode.programs.base.preflight.accounts import DEVICES
from yrnode.programs.base.preflight.command import MAX_OUTPUT_BYTES, close_pipes, kill_command
from yrnode.programs.base.spec.python_programs import locate_word

SANDBOX = Path(__file__).with_name("sandbox.py")
MAIN = Path(__file__).with_name("query_main.py")
MAX_ERROR_LENGTH = 200
TIMEOUT_S = 18.0


class NoResult(Exception):
    """The query gave no result. The message is the reason."""


@dataclass(frozen=True)
class Query:
    """A function that runs in a component's Python.

    `must_avoid_npus`: it runs only if it can be kept from opening an NPU. `modules`: those of yrnode that it
    imports besides `query_library`, each after those that it needs.
    """

    file: Path
    function: str
    timeout_s: float = TIMEOUT_S
    low_priority: bool = False
    must_avoid_npus: bool = False
    modules: tuple[ModuleType, ...] = ()


def run_query(query: Query, python: Sequence[str], spec: ComponentSpec, **arguments: object) -> Any:
    """Return the result of the query's function. `python`: the command that starts the interpreter."""
    # Passed as text: the component's user may be unable to read yrnode's files.
    argv = [*python, "-B", "-c", MAIN.read_text()]
    request = {
        "modules": {each.__name__: Path(str(each.__file__)).read_text() for each in (query_library, *query.modules)},
        "source": query.file.read_text(),
        "function": query.function,
        "arguments": arguments,
    }
    output, errors = run_as_component(
        argv, spec, request, query.timeout_s, low_priority=query.low_priority, must_avoid_npus=query.must_avoid_npus
    )
    # The exit status is not used: the daemon's Reaper may have taken it.
    try:
        return json.loads(output.splitlines()[-1])
    except (IndexError, ValueError):
        message = errors.decode("utf-8", "replace").strip().rpartition("\n")[2]
        raise NoResult(shorten_text(message, MAX_ERROR_LENGTH) or "Python exited without a message") from None


def run_as_component(
    command: Sequence[str],
    spec: ComponentSpec,
    request: object = None,
    timeout_s: float = TIMEOUT_S,
    *,
    low_priority: bool = False,
    must_avoid_npus: bool = False,
) -> tuple[bytes, bytes]:
    """Run the command with the component's environment and user. Return its standard output and standard error."""
    argv = [locate_word(command[0], (), spec.env), *command[1:]]
    try:
        settings = _build_settings(argv, spec, timeout_s, low_priority, must_avoid_npus)
        return _run_in_sandbox(settings, request, timeout_s)
    except subprocess.TimeoutExpired:
        raise NoResult(f"no result within {timeout_s:g} s") from None
    except (OSError, OutputTooLong) as e:
        raise NoResult(str(e)) from None


def list_variables(spec: ComponentSpec) -> dict[str, str]:
    """Return the component's variables, without those that have no value yet."""
    return {name: value for name, value in spec.env.items() if value != NIC_PLACEHOLDER}


def _build_settings(
    argv: list[str], spec: ComponentSpec, timeout_s: float, low_priority: bool, must_avoid_npus: bool
) -> dict[str, object]:
    account = spec.account
    if account is not None and account.uid < 0:
        raise NoResult(f"this host has no user {account.name}")
    return {
        "argv": argv,
        "env": list_variables(spec),
        "uid": account.uid if account else os.geteuid(),
        "groups": [account.gid, *account.groups] if account else [os.getegid(), *os.getgroups()],
        "npus": [str(path) for path in sorted(DEVICES.glob("davinci*")) if must_avoid_npus],
        "low_priority": low_priority,
        "timeout_s": timeout_s + 5.0,
    }


def _run_in_sandbox(settings: Mapping[str, object], request: object, timeout_s: float) -> tuple[bytes, bytes]:
    """Run the program with the request as its input. Return its standard output and standard error."""
    with (
        tempfile.TemporaryDirectory(prefix="yrnode-query-", ignore_cleanup_errors=True) as directory,
        _open_json(settings) as settings_fd,
        _open_json(request) as request_fd,
    ):
        child = spawn_process(
            build_script_command(SANDBOX, str(settings_fd)),
            cwd=directory,
            pass_fds=[settings_fd],
            stdin=request_fd,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            return read_command_output(child, timeout_s, MAX_OUTPUT_BYTES)
        finally:
            kill_command(child)
            close_pipes(child)


@contextlib.contextmanager
def _open_json(data: object) -> Iterator[int]:
    """Return the descriptor of a file without a name. Unlike a command line, it is not visible to other users."""
    with tempfile.TemporaryFile("w+") as file:
        json.dump(data, file)
        file.seek(0)
        yield file.fileno()
