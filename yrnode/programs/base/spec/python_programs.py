"""Find the Python that runs a program, without running it."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path

WRAPPERS = ("env", "nice", "numactl", "taskset")
"""They only run the rest of their command line. Any other wrapper may have side effects, so it is never run."""
_VERSIONED_PYTHON = re.compile(r"python3\.\d+")


def find_python_command(program: tuple[str, ...], env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the command that starts the program's Python: its wrappers, the interpreter, and the interpreter's
    options.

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
    python = find_script_python((script,))
    return (*prefix, locate_word(python, program, env)) if is_script and is_python(python) else ()


def find_interpreter(program: tuple[str, ...], env: Mapping[str, str]) -> str:
    """Return the path of the program's Python, or an empty string if it is not known."""
    python = next(filter(is_python, find_python_command(program, env)), "")
    return python and locate_word(python, program, env)


def locate_word(word: str, program: tuple[str, ...], env: Mapping[str, str]) -> str:
    """Return the path of a program in the command line, by the PATH that it is started with."""
    assigned = (other.removeprefix("PATH=") for other in program if other.startswith("PATH="))
    return shutil.which(word, path=next(assigned, env.get("PATH", os.defpath))) or word


def is_python(word: str) -> bool:
    return "=" not in word and os.path.basename(word).startswith("python")


def find_script_python(argv: tuple[str, ...]) -> str:
    """Return the interpreter in the first line of a script, or the first word of `python -m …`."""
    if len(argv) > 1:
        return argv[0]
    try:
        with open(argv[0], "rb") as file:
            first = os.fsdecode(file.readline(4096))
            second = os.fsdecode(file.readline(4096))
    except OSError:
        return "python3"
    words = first[2:].split() if first.startswith("#!") else []
    match os.path.basename(words[0]) if words else "":
        case "env":
            # #!/usr/bin/env -S NAME=VALUE python3 -u
            words = [word for word in words[1:] if not word.startswith("-") and "=" not in word]
        case "sh":
            # A path that is long or contains blanks is in the second line: #!/bin/sh, then '''exec' "/a b/python" …
            try:
                words = shlex.split(second)[1:]
            except ValueError:
                words = []
    return words[0] if words else "python3"


def find_versioned_name(interpreter: str) -> str:
    """Return the interpreter's name with its version, such as `python3.11`.

    If a virtual environment has copied its interpreter, only its `lib` has that name.
    """
    program = Path(os.path.realpath(interpreter))
    names = (path.name for path in (program, *program.parent.parent.glob("lib/python*")))
    return next(filter(_VERSIONED_PYTHON.fullmatch, names), "")
