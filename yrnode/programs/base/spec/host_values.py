"""Evaluate `env_from` on this host: source its scripts, and run its commands, whose outputs become variables."""

from __future__ import annotations

import contextlib
import itertools
import os
import shlex
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from yrnode.config import characters
from yrnode.config.fields import EnvSource
from yrnode.model.errors import UsageError
from yrnode.model.redaction import Redactor
from yrnode.process.command_output import OutputTooLong, read_command_output
from yrnode.programs.base.spec.environment import SCRIPT_TIMEOUT_S, find_program, prepend_program_dir, source_scripts
from yrnode.programs.base.spec.python_programs import find_interpreter

_MAX_OUTPUT_BYTES = 1024**2


def evaluate_sources(sources: Sequence[EnvSource], vllm: tuple[str, ...], env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables after the entries of `env_from`, in order. `vllm`: `bin.vllm`. UsageError if one fails."""
    env = source_scripts((), env)
    # Adjacent scripts share one shell, because one may use the functions of another.
    for _, run in itertools.groupby(sources, lambda source: isinstance(source, Path)):
        entries = list(run)
        if scripts := [entry for entry in entries if isinstance(entry, Path)]:
            env = source_scripts(scripts, env)
        for name, command in list_commands(entries):
            env[name] = _read_output(name, command, find_program(vllm, env), env)
    return env


def list_commands(sources: Sequence[EnvSource]) -> list[tuple[str, str]]:
    """List each command with the variable that gets its output."""
    return [item for source in sources if isinstance(source, Mapping) for item in source.items()]


def _read_output(name: str, command: str, vllm: tuple[str, ...], env: Mapping[str, str]) -> str:
    """Return what `$(command)` is in bash. Raises UsageError, so that no component gets a part of a value."""
    try:
        code, output, errors = _run_command(command, vllm, env)
    except subprocess.TimeoutExpired:
        problem = f"did not exit within {SCRIPT_TIMEOUT_S} s"
    except (OSError, ValueError, OutputTooLong) as e:
        problem = f"failed: {e}"
    else:
        value = os.fsdecode(output).rstrip("\n")
        problem = _find_problem(code, value, errors)
        if not problem:
            return value
    raise UsageError(f"env_from: the command of {name} {problem}; correct it, or use its value in env")


def _find_problem(code: int, value: str, errors: bytes) -> str:
    last_lines = errors.decode("utf-8", "replace").strip().splitlines()[-1:]
    message = "".join(f": {Redactor()(line)}" for line in last_lines)
    if code:
        return f"exited with code {code}{message}"
    # A pipeline succeeds even if its first command fails.
    if not value:
        return f"printed nothing{message}"
    if "\n" in value:
        return "printed several lines"
    found = characters.CONTROL.search(value) or characters.find_misleading_character(value)
    return f"printed {characters.describe_character(found[0])}" if found else ""


def _run_command(command: str, vllm: tuple[str, ...], env: Mapping[str, str]) -> tuple[int, bytes, bytes]:
    """Return the exit code, the output and the errors. `python` and `python3` are those of vLLM."""
    own_env = prepend_program_dir(dict(env), vllm)
    functions = ""
    if python := find_interpreter(vllm, own_env):
        own_env = prepend_program_dir(own_env, [python])
        # Its directory may lack these names, or have them for another version.
        functions = "".join(f'{name}() {{ command {shlex.quote(python)} "$@"; }}; ' for name in ("python", "python3"))
    argv = ["bash", "-c", functions + command]
    pipe = subprocess.PIPE
    # In `/`, because Python imports modules from the working directory.
    with subprocess.Popen(
        argv, cwd="/", env=own_env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, start_new_session=True
    ) as child:
        try:
            output, errors = read_command_output(child, SCRIPT_TIMEOUT_S, _MAX_OUTPUT_BYTES)
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            raise
    return child.returncode, output, errors
