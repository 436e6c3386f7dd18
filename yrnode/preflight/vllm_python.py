"""Find the Python interpreter behind a rank's program."""

from __future__ import annotations

import os
import shutil

from yrnode.components.datasystem import find_sdk_python
from yrnode.model.spec import ComponentSpec
from yrnode.process.user_rights import use_rights_of

VLLM_MODULE, FAKE_MODULE = "vllm.entrypoints.cli.main", "yrnode.fake_vllm"
WRAPPERS = ("env", "nice", "numactl", "taskset")
"""They only run the rest of their command line. Any other wrapper may have side effects, so it is never run."""


class UnknownProgram(Exception):
    """It is not known which Python the program runs, or how."""


def find_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Return the command that starts the program's Python, the module that it runs, and its script, if any."""
    program, search_path = spec.program, spec.env.get("PATH", os.defpath)
    if len(program) == 1 or _is_python(program[0]) or os.path.basename(program[0]) in WRAPPERS:
        if program[-2:] in (("-m", VLLM_MODULE), ("-m", FAKE_MODULE)):
            return program[:-2], program[-1], ""
        prefix = program[:-1]
        search_path = next((word.removeprefix("PATH=") for word in prefix if word.startswith("PATH=")), search_path)
        script = shutil.which(program[-1], path=search_path) or program[-1]
        with open(script, "rb") as file:
            is_console_script = f"from {VLLM_MODULE} import main".encode() in file.read(4096)
        if is_console_script and any(map(_is_python, prefix)):
            return prefix, VLLM_MODULE, script
        if is_console_script and _is_python(python := find_sdk_python((script,))):
            return (*prefix, shutil.which(python, path=search_path) or python), VLLM_MODULE, script
    raise UnknownProgram(f"bin.vllm is not vLLM's own program: {' '.join(program)}")


def _is_python(word: str) -> bool:
    return "=" not in word and os.path.basename(word).startswith("python")


def find_standby_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Like `find_python`, but rejects options in the script's first line, which a standby would lack."""
    with use_rights_of(spec.account):
        python, module, script = find_python(spec)
        if script:
            with open(script, "rb") as file:
                if any(word.startswith(b"-") for word in file.readline(4096).split()):
                    raise UnknownProgram(f"the first line of {script} has options")
    return python, module, script
