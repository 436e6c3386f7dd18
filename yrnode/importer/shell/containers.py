"""Separate a command from the container in which it runs. For example,

    docker run --rm -e A=1 -v /srv:/models IMAGE vllm serve /models/a

has the variable A, the option `-v /srv:/models`, and the command `vllm serve /models/a`.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from yrnode.importer.model.partial_values import is_unknown_part
from yrnode.importer.model.started_process import find_serve_arguments, is_python
from yrnode.importer.shell.word_parser import NAME
from yrnode.importer.shell.wrappers import MAX_WORDS, SHELLS, find_inner_command, unwrap_command

ENGINES = ("docker", "podman", "nerdctl", "isula")
_SWITCH = re.compile(
    r"--(rm|rmi|detach|interactive|tty|privileged|init|read-only|publish-all|quiet|replace|sig-proxy|env-host"
    r"|no-healthcheck|no-hosts|oom-kill-disable|disable-content-trust|use-api-socket|debug|tls|tlsverify|remote)"
)
"""An option without a value. Any other option has one, unless an option follows."""
_SHORT_OPTIONS = re.compile(r"-([ditqDP]*)(?:([a-zA-Z])(?:=?(.+))?)?", re.DOTALL)
_LONG_NAMES = {"e": "--env", "w": "--workdir"}
_NEEDLESS = re.compile(r"-[ditq]+|--(rm|detach|interactive|tty|quiet|restart|name|entrypoint)")
_VARIABLE = re.compile(rf"({NAME})(?:=(.*))?", re.DOTALL)
_SERVER_IMAGE = re.compile(r"(.*/)?vllm-openai[\w-]*([:@].*)?")
_SERVE = ("vllm", "serve")


@dataclass
class ContainerCommand:
    is_new: bool
    """True for `run`, False for `exec`."""
    words: list[str]
    """The words before the command, without those that have been read or are not needed."""
    argv: tuple[str, ...] = ()
    name: str = ""
    variables: dict[str, str | None] = field(default_factory=dict)
    """The variables of the options. The value is None if it comes from the shell."""
    variable_files: list[str] = field(default_factory=list)
    directory: str = ""
    entry_point: str | None = None
    detaches: bool = False
    is_guessed: bool = False
    """Whether vLLM is only assumed to be the entry point of the image."""


def parse_container_command(argv: tuple[str, ...]) -> ContainerCommand | None:
    """Parse `run` or `exec` of a container engine. Return None for another command."""
    start = next((at + 1 for at, word in enumerate(argv[:MAX_WORDS]) if word in ("run", "exec")), 0)
    if os.path.basename(argv[0]) not in ENGINES or not start or "compose" in argv[:start]:
        return None
    container = ContainerCommand(argv[start - 1] == "run", list(argv[:start]))
    at = start
    while at < len(argv):
        word = argv[at]
        if word.startswith("-"):
            at += _read_option(container, argv[at : at + 2])
            continue
        if find_serve_arguments(argv[at : at + MAX_WORDS]) is not None:
            # A switch that is not listed has taken the image as its value.
            container.argv = argv[at:]
            break
        container.words.append(word)
        at += 1
        # An unknown word is the image only if a command follows. Otherwise it may stand for options.
        if not is_unknown_part(word) or _is_command(_add_entry_point(container, word, argv[at : at + MAX_WORDS])):
            container.argv = _add_entry_point(container, word, argv[at:])
            container.is_guessed = container.argv[2:] == argv[at:] != () and not _SERVER_IMAGE.fullmatch(word)
            container.name = container.name if container.is_new else word
            break
    return container


def may_start_server(argv: tuple[str, ...], has_input: bool) -> bool:
    """Whether the command of a container is followed. Other programs may exist only in their own images."""
    inner = unwrap_command(argv).argv
    if inner and os.path.basename(inner[0]) in SHELLS:
        return has_input or not all(word.startswith("-") for word in inner[1:])
    return _is_command(inner) or bool(find_inner_command(inner))


def _read_option(container: ContainerCommand, words: Sequence[str]) -> int:
    """Read the option in the first word. Return how many words it has."""
    if short := _SHORT_OPTIONS.fullmatch(words[0]):
        switches, letter, value = short.groups()
        name = _LONG_NAMES.get(letter, f"-{letter or switches}")
        has_value = bool(letter)
        container.detaches |= "d" in switches
    else:
        name, equals, value = words[0].partition("=")
        value = value if equals else None
        has_value = name != "--" and not _SWITCH.fullmatch(name) and not re.match("-[^0-9]", "".join(words[1:]))
        container.detaches |= words[0] in ("--detach", "--detach=true")
    count = 2 if has_value and value is None else 1
    value = "".join(words[1:count]) if value is None else value
    if name == "--env" and (variable := _VARIABLE.fullmatch(value)):
        container.variables[variable[1]] = variable[2]
    elif name == "--env-file":
        container.variable_files.append(value)
    elif name == "--workdir":
        container.directory = value
    elif not _NEEDLESS.fullmatch(name):
        container.words += words[:count]
    container.name = value if name == "--name" else container.name
    container.entry_point = value if name == "--entrypoint" else container.entry_point
    return count


def _add_entry_point(container: ContainerCommand, image: str, arguments: Sequence[str]) -> tuple[str, ...]:
    if container.entry_point:
        return (container.entry_point, *arguments)
    has_default = container.is_new and container.entry_point is None
    # Flags cannot begin a command, so the image has an entry point.
    flags = [word.partition("=")[0] for word in (arguments[:1] if is_unknown_part(image) else arguments)]
    has_model = "--model" in flags and flags[0].startswith("-")
    return (
        (*_SERVE, *arguments) if has_default and (has_model or _SERVER_IMAGE.fullmatch(image)) else tuple(arguments)
    )


def _is_command(argv: tuple[str, ...]) -> bool:
    program, following, *_ = (*unwrap_command(argv).argv[:2], "", "")
    has_text = os.path.basename(program) in SHELLS and re.fullmatch(r"-[a-z]*c|.*\.sh|", following)
    has_script = program.endswith(".sh") or (is_python(program) and following.endswith(".py"))
    return bool(has_text) or has_script or find_serve_arguments(unwrap_command(argv).argv) is not None
