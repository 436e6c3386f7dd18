"""Separate a command from the programs that only start it: in `nohup env A=1 numactl -N 0 vllm serve`, three."""

import os
import re
from dataclasses import dataclass, field

from yrnode.importer.model.started_process import find_serve_arguments
from yrnode.importer.shell.word_parser import NAME

SHELLS = ("bash", "sh", "dash", "zsh")
ASSIGNMENT = re.compile(rf"({NAME})=(.*)", re.DOTALL)
_OPTIONS_WITH_VALUE = {
    "command": "",
    "builtin": "",
    "exec": "-a",
    "nohup": "",
    "setsid": "",
    "time": "-o -f",
    "stdbuf": "-i -o -e",
    "env": "-u --unset -C --chdir",
    "sudo": "-u --user -g --group",
    "nice": "-n --adjustment",
    "ionice": "-c -n",
    "numactl": "-N --cpunodebind -m --membind -C --physcpubind -i --interleave -p --preferred",
    "taskset": "",
    "chrt": "",
    "timeout": "-s --signal -k --kill-after",
}
_WITH_OPERAND = ("taskset", "chrt", "timeout")
_WITHOUT_EFFECT = ("command", "builtin", "exec", "nohup", "setsid", "time", "stdbuf")
MAX_WORDS = 200


@dataclass
class UnwrappedCommand:
    argv: tuple[str, ...]
    wrappers: list[str] = field(default_factory=list)
    """Words that change how the command runs."""
    variables: dict[str, str | None] = field(default_factory=dict)
    """The variables that the wrappers set. The value is None for one that they remove."""
    clears_environment: bool = False
    filters_environment: bool = False
    """Whether sudo passes on only some of the variables."""
    replaces_shell: bool = False
    detaches: bool = False


def unwrap_command(argv: tuple[str, ...]) -> UnwrappedCommand:
    command = UnwrappedCommand(argv)
    at = 0
    while at < min(len(argv), MAX_WORDS) and (program := os.path.basename(argv[at])) in _OPTIONS_WITH_VALUE:
        end = at + 1
        while end < len(argv) and argv[end].startswith("-"):
            end += 2 if argv[end] in _OPTIONS_WITH_VALUE[program].split() else 1
        options = argv[at + 1 : end]
        end += program in _WITH_OPERAND
        while program in ("env", "sudo") and end < len(argv) and (found := ASSIGNMENT.fullmatch(argv[end])):
            command.variables[found[1]] = found[2]
            end += 1
        if (
            end >= len(argv)
            or (program == "command" and options)
            or (program == "taskset" and "p" in "".join(options))
        ):
            break
        if not _apply_options(command, program, options):
            command.wrappers += argv[at:end]
        at = end
    command.argv = argv[at:]
    return command


def find_inner_command(argv: tuple[str, ...]) -> int:
    """Return where vLLM or a shell begins behind another program, such as `docker exec c`, or 0."""
    for at in range(1, min(len(argv), MAX_WORDS)):
        is_shell = os.path.basename(argv[at]) in SHELLS and at + 1 < len(argv)
        if is_shell or find_serve_arguments(argv[at : at + MAX_WORDS]) is not None:
            return at
    return 0


def _apply_options(command: UnwrappedCommand, program: str, options: tuple[str, ...]) -> bool:
    """Return whether the wrapper has no further effect."""
    command.replaces_shell |= program == "exec"
    command.detaches |= program in ("nohup", "setsid")
    if program == "sudo":
        command.filters_environment = not {"-E", "--preserve-env"} & set(options)
        return set(options) <= {"-E", "--preserve-env", "-n", "-H", "--"}
    if program != "env":
        return program in _WITHOUT_EFFECT and not (program == "exec" and set(options) - {"--"})
    rest = " ".join(options)
    removed = re.compile(rf"(?:-u ?|--unset[ =])({NAME})")
    command.variables |= dict.fromkeys(removed.findall(rest))
    others = set(removed.sub("", rest).split()) - {"--"}
    command.clears_environment |= bool(others & {"-i", "-"})
    return others <= {"-i", "-"}
