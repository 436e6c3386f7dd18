"""Runs programs for their output, with a timeout that also ends every process that they have started."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from yrnode.model.redaction import shorten_text
from yrnode.process.command_output import OutputTooLong, read_command_output

Env = Mapping[str, str] | None
TIMEOUT_S = 5.0
MAX_OUTPUT_BYTES = 16 * 1024**2
KILL_WAIT_S = 0.5
"""How long to wait for a killed program. It may hang in a driver."""


@dataclass(frozen=True)
class CommandResult:
    """The outcome of a command. `output`: its standard output. `error`: why it has failed, else empty."""

    output: str
    error: str = ""
    stderr: str = field(default="", compare=False)
    """Its standard error, also after a success or a timeout."""
    timed_out: bool = field(default=False, compare=False)

    def describe_failure(self) -> str:
        """Return why the output is of no use, and quote the program."""
        words = shorten_text(" ".join(f"{self.stderr} {self.output}".split()), 120)
        return self.error or (f"unknown output: {words}" if words else "no output")


def run_commands(
    argvs: Sequence[Sequence[str]], env: Env = None, timeout_s: float = TIMEOUT_S
) -> list[CommandResult]:
    """Run all programs at the same time."""
    with ThreadPoolExecutor(len(argvs) or 1) as pool:
        return list(pool.map(lambda argv: run_command(argv, env, timeout_s), argvs))


def run_command(argv: Sequence[str], env: Env = None, timeout_s: float = TIMEOUT_S) -> CommandResult:
    """Run the program without input, in `/`."""
    try:
        process = subprocess.Popen(
            argv,
            env=env,
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as e:
        return CommandResult("", f"{argv[0]}: {e.strerror}")
    try:
        out, err = read_command_output(process, timeout_s, MAX_OUTPUT_BYTES)
    except subprocess.TimeoutExpired as e:
        kill_command(process)
        return describe_timeout(timeout_s, (e.stderr or b"").decode("utf-8", "replace"))
    except OutputTooLong as e:
        kill_command(process)
        return CommandResult("", str(e))
    finally:
        close_pipes(process)
    return describe_exit(process.returncode, out.decode("utf-8", "replace"), err.decode("utf-8", "replace"))


def describe_timeout(timeout_s: float, stderr: str = "") -> CommandResult:
    return CommandResult("", f"no response within {timeout_s:g} s", stderr, timed_out=True)


def describe_exit(code: int, output: str, stderr: str) -> CommandResult:
    error = stderr.strip()
    if code == 0:
        return CommandResult(output, stderr=error)
    message = (error or output.strip() or "no message").splitlines()[-1]
    return CommandResult(output, f"exit code {code}: {shorten_text(message, 200)}", error)


def kill_command(process: subprocess.Popen[bytes]) -> None:
    """Kill a program that has its own session, and the processes that it has started."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(KILL_WAIT_S)


def close_pipes(process: subprocess.Popen[bytes]) -> None:
    for pipe in filter(None, (process.stdout, process.stderr)):
        pipe.close()
