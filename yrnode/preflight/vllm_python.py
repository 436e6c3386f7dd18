"""Find out how a rank's Python starts vLLM, for the programs that start it in its place."""

from __future__ import annotations

from yrnode.components.vllm_python import find_python_command, locate_word
from yrnode.model.spec import ComponentSpec
from yrnode.process.user_rights import use_rights_of

VLLM_MODULE, FAKE_MODULE = "vllm.entrypoints.cli.main", "yrnode.fake_vllm"


class UnknownProgram(Exception):
    """It is not known which Python the program runs, or how."""


def find_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Return the command that starts the program's Python, the module that it runs, and its script, if any."""
    program = spec.program
    if python := find_python_command(program, spec.env):
        if program[-2:] in (("-m", VLLM_MODULE), ("-m", FAKE_MODULE)):
            return python, program[-1], ""
        if program[-2:-1] != ("-m",):
            script = locate_word(program[-1], program, spec.env)
            with open(script, "rb") as file:
                if f"from {VLLM_MODULE} import main".encode() in file.read(4096):
                    return python, VLLM_MODULE, script
    raise UnknownProgram(f"bin.vllm is not vLLM's own program: {' '.join(program)}")


def find_standby_python(spec: ComponentSpec) -> tuple[tuple[str, ...], str, str]:
    """Like `find_python`, but rejects options in the script's first line, which a standby would lack."""
    with use_rights_of(spec.account):
        python, module, script = find_python(spec)
        if script:
            with open(script, "rb") as file:
                if any(word.startswith(b"-") for word in file.readline(4096).split()):
                    raise UnknownProgram(f"the first line of {script} has options")
    return python, module, script
