"""A process that the scripts would start. Parts of its words and values may be unknown (see partial_values.py)."""

import os
import re
from collections.abc import Mapping, Set
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address

from yrnode.importer.model.import_notes import ImportNote, ScriptLine
from yrnode.importer.model.partial_values import OWN_ADDRESS

ADDRESS_VARIABLES = ("local_ip", "LOCAL_IP", "HOST_IP", "host_ip", "NODE_IP", "node_ip")
"""Variables that contain the node's own address in the guides' scripts."""
_PYTHON = re.compile(r"python[0-9.]*")
_MAX_PROGRAM_WORDS = 20
_SERVER_MODULES = (("vllm.entrypoints.openai.api_server",), ("vllm.entrypoints.cli.main", "serve"))


@dataclass(frozen=True)
class RankLaunch:
    """One call of launch_online_dp.py, which starts the ranks of one node."""

    source: ScriptLine
    group_size: int
    tensor_parallel: int
    rank_count: int
    first_rank: int
    head_address: str
    """Address of rank 0; may be unknown."""
    rpc_port: str
    port: int
    """Port of the first rank of the node."""
    prefill_context_parallel: int = 1
    pipeline_parallel: int = 1

    @property
    def rank_width(self) -> int:
        """The number of devices that one rank gets."""
        return self.tensor_parallel * self.prefill_context_parallel * self.pipeline_parallel


@dataclass(frozen=True)
class StartedProcess:
    source: ScriptLine
    """Where its command is written."""
    argv: tuple[str, ...]
    """The command, without wrappers such as nohup."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Exported variables, and those in front of the command."""
    address: str = ""
    """The address of its node, from the script's folder or the comment above launch_online_dp.py. May be empty."""
    origin: ScriptLine = ScriptLine("", 0)  # noqa: RUF009  a tuple
    """The script that the operator runs, with the line if it is a call of launch_online_dp.py."""
    text: str = ""
    """The command as it is written."""
    wrappers: tuple[str, ...] = ()
    """Words before `argv` that change how it runs, such as `numactl -N 0`."""
    in_background: bool = False
    """Whether it is started with `&`, nohup or setsid, or is the last process of a script that is."""
    directory: str = ""
    """Where it runs, after `cd`. Empty for the directory in which the operator runs the script."""
    unset: tuple[str, ...] = ()
    """Variables that the scripts have removed from the environment."""
    own_variables: tuple[str, ...] = ()
    """Names of the variables in front of the command."""
    sourced: tuple[str, ...] = ()
    """Absolute paths of the scripts that were sourced before it, and not given."""
    address_hints: tuple[str, ...] = ()
    """Values of ADDRESS_VARIABLES."""
    variable_lines: Mapping[str, ScriptLine] = field(default_factory=dict)
    """Where each variable of `env` is set."""
    used_variables: Set[str] = frozenset()
    """Variables that its script reads itself."""
    commands: Mapping[str, str] = field(default_factory=dict)
    """The commands of its script that `env_from` can run, in order, by the variables that get their outputs."""
    unread_parts: tuple[ImportNote, ...] = ()
    """Notes about its words, which matter only if it is imported."""
    launch: RankLaunch | None = None

    @property
    def serve_arguments(self) -> tuple[str, ...] | None:
        return find_serve_arguments(self.argv)

    def place_on(self, address: str) -> "StartedProcess":
        """Return the process on the node with this address, which replaces each OWN_ADDRESS."""
        return replace(
            self,
            address=address,
            argv=tuple(word.replace(OWN_ADDRESS, address) for word in self.argv),
            env={name: value.replace(OWN_ADDRESS, address) for name, value in self.env.items()},
            address_hints=tuple(hint.replace(OWN_ADDRESS, address) for hint in self.address_hints),
        )


def is_address(text: str) -> bool:
    """Return whether the text is an IPv4 address that a host can have."""
    try:
        address = IPv4Address(text)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_multicast or text == "255.255.255.255")


def is_python(program: str) -> bool:
    return bool(_PYTHON.fullmatch(os.path.basename(program)))


def locate_serve_command(words: tuple[str, ...]) -> int | None:
    """Return the position at which the first command of a vLLM server begins."""
    beginnings = (words[at : at + _MAX_PROGRAM_WORDS] for at in range(len(words)))
    return next((at for at, argv in enumerate(beginnings) if find_serve_arguments(argv) is not None), None)


def find_serve_arguments(argv: tuple[str, ...]) -> tuple[str, ...] | None:
    """Return the words after `vllm serve` or `python -m vllm.entrypoints…`, or None for another command."""
    if len(argv) > 1 and os.path.basename(argv[0]) == "vllm" and argv[1] == "serve":
        return argv[2:]
    if argv and is_python(argv[0]) and "-m" in argv:
        at = argv.index("-m") + 1
        if all(word.startswith("-") for word in argv[1:at]):
            return next((argv[at + len(m) :] for m in _SERVER_MODULES if argv[at : at + len(m)] == m), None)
    return None
