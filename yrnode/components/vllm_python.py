"""Find the Python interpreter behind `bin.vllm`, without running it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping

from yrnode.components.datasystem import find_sdk_python

WRAPPERS = ("env", "nice", "numactl", "taskset")
"""They only run the rest of their command line. Any other wrapper may have side effects, so it is never run."""


def find_python_command(program: tuple[str, ...], env: Mapping[str, str]) -> tuple[str, ...]:
    """The command that starts the program's Python: its wrappers, the interpreter, and the interpreter's options.

    Empty if the program is missing, is not a Python one, or has an unknown wrapper.
    """
    if len(program) > 1 and not is_python(program[0]) and os.path.basename(program[0]) not in WRAPPERS:
        return ()
    prefix = program[:-2] if program[-2:-1] == ("-m",) else program[:-1]
    if any(map(is_python, prefix)):
        return prefix
    script = locate_word(program[-1], program, env)
    try:
        with open(script, "rb") as file:
            is_script = file.read(2) == b"#!"
    except OSError:
        return ()
    python = find_sdk_python((script,))
    return (*prefix, locate_word(python, program, env)) if is_script and is_python(python) else ()


def find_interpreter(program: tuple[str, ...], env: Mapping[str, str]) -> str:
    """The path of the program's Python, or an empty string if it is not known."""
    python = next(filter(is_python, find_python_command(program, env)), "")
    return python and locate_word(python, program, env)


def locate_word(word: str, program: tuple[str, ...], env: Mapping[str, str]) -> str:
    """The path of a program in the command line, by the PATH that it is started with."""
    assigned = (other.removeprefix("PATH=") for other in program if other.startswith("PATH="))
    return shutil.which(word, path=next(assigned, env.get("PATH", os.defpath))) or word


def is_python(word: str) -> bool:
    return "=" not in word and os.path.basename(word).startswith("python")
