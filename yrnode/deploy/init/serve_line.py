"""Read the arguments after `--` of `yrnode init`: flags of `vllm serve`, or a whole block from a model's guide."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from yrnode.config.arguments import parse_flags
from yrnode.config.connector_kinds import list_connectors
from yrnode.config.doubtful_values import is_broken_json
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import EXECUTOR_FLAG, PARALLEL_FLAGS
from yrnode.config.layout_flags import GROUP_KEYS
from yrnode.config.ports import LAST_PORT
from yrnode.deploy.hosts.node_paths import list_flag_paths
from yrnode.deploy.init.pasted_command import QUOTED_COMMAND, read_pasted_command
from yrnode.deploy.init.pasted_launcher import LAUNCHER_CALL
from yrnode.deploy.init.pasted_ranks import RANK_FLAG, fold_ranks
from yrnode.deploy.init.pasted_text import LAUNCHERS, needs_value
from yrnode.deploy.init.pasted_variables import format_variables, list_placement_variables, select_commands
from yrnode.importer.flags import (
    ParsedFlags,
    format_flag,
    format_flag_value,
    get_flag_words,
    parse_number,
    reject_disguised_flags,
)
from yrnode.importer.kv_connectors import find_role, parse_json_mapping, pop_removed_module
from yrnode.importer.model.import_notes import ALL_SCRIPTS, ImportNotes
from yrnode.importer.model.partial_values import PARAMETER, format_unknown, is_known, mark_unknown
from yrnode.importer.model.started_process import StartedProcess, find_serve_arguments
from yrnode.importer.shell.launch_online_dp import LAUNCHER
from yrnode.importer.shell.wrappers import ASSIGNMENT
from yrnode.importer.vllm import DEVICES
from yrnode.importer.vllm_flags import parse_serve_flags
from yrnode.model.errors import UsageError

DECODE_CONTEXT_FLAG = "decode-context-parallel-size"
ROLE_NAMES = {"both": "replica", "producer": "prefill", "consumer": "decode"}
PAIR_ADVICE = "for prefill and decode, pass --prefill HOSTS and the commands of both roles"
LAUNCHER_ARGUMENT = re.compile(r"\$(?:[1-9]|\{[1-9]\})")
"""A parameter such as `$2`, through which a guide's template gets a port or a size from its launcher."""
LAUNCHER_ADVICE = f"add the guide's line with {LAUNCHER} below it"
_TENSOR_ARGUMENT = re.compile(r"\$\{?7")
_WHOLE_LAUNCHER_ARGUMENT = re.compile(rf'(?<![^\s"=]){mark_unknown(PARAMETER, "([1-9])")}(?![^\s"])')
_CONNECTOR_SIZES = {"tensor-parallel-size": "tp_size", "data-parallel-size": "dp_size"}
_PLACEMENT_FLAGS = (*GROUP_KEYS, "data-parallel-address", "data-parallel-external-lb", "master-addr", "uds")
"""The flags that describe one server of the guide, and would be wrong on the other hosts."""
_RELATIVE_PATH = re.compile(r"(\.\.?|~)/.*|(?!template_)\w[\w./-]*\.(jinja2?|py|ya?ml|pem|crt|key)")
"""A relative path. vLLM finds its own chat templates by names that begin with `template_`."""


@dataclass(frozen=True)
class ServeLine:
    """The settings that one `vllm serve` line demands. A number is 0 if the line does not have it."""

    model: str = ""
    """The model, which may have unknown parts, because --model can replace it."""
    args: Mapping[str, Any] = field(default_factory=dict)
    """The flags that have no key in the cluster file."""
    env: Mapping[str, str] = field(default_factory=dict)
    rank_env: Sequence[Mapping[str, str]] = ()
    """The variables in which the ranks differ, from the first rank on. Further ranks repeat them."""
    commands: Mapping[str, str] = field(default_factory=dict)
    """The commands for `env_from`, by the variables through which `env` gets their outputs."""
    unset: Sequence[str] = ()
    tensor_parallel: int = 0
    data_parallel: int = 0
    ranks_per_host: int = 0
    hosts_per_replica: int = 0
    is_sized: bool = False
    """Whether it is a whole command with parallel sizes, which no estimate may override."""
    is_one_rank: bool = False
    """Whether it starts one of several ranks, so that `devices` and `ranks_per_host` do not describe a host."""
    devices: Sequence[int] = ()
    port: int = 0
    rpc_port: int = 0
    tls: Mapping[str, str] = field(default_factory=dict)
    role: str = "both"
    kv_connector: Mapping[str, Any] = field(default_factory=dict)
    """The group's `kv_connector` for prefill or decode, if it has replaced `--kv-transfer-config`."""
    notes: Sequence[str] = ()

    @property
    def has_role(self) -> bool:
        """Whether the line is for prefill or decode alone."""
        return self.role != "both"

    def count_rank_npus(self, tensor_parallel: int) -> int:
        return tensor_parallel * math.prod(int(self.args.get(flag, 1)) for flag in PARALLEL_FLAGS)


def split_lines(words: Sequence[str]) -> list[list[str]]:
    """Split the arguments into commands. One ends at `--`, or where the next begins. Raises UsageError."""
    lines: list[list[str]] = [[]]
    has_command = False
    for at, word in enumerate(words):
        if word == "--" and has_command and _is_launcher_block(words[at + 1 : at + 2]):
            continue
        if word == "--":
            lines.append([])
            has_command = False
            continue
        is_value = at > 0 and needs_value(words[at - 1])
        if (QUOTED_COMMAND.search(word) and not is_value) or find_serve_arguments(tuple(words[at:])) is not None:
            if has_command:
                _reject_unclear_end(words[at - 1])
                lines.append([])
            has_command = True
        lines[-1].append(word)
    lines = [line for line in lines if line]
    if len(lines) > 1 and any(map(_is_other_block, lines)):
        advice = f"leave out a proxy, and put a line with {LAUNCHER} below its template"
        raise UsageError(f"a block after -- starts neither vllm serve nor a program of a KV pool; {advice}")
    return lines


def _is_other_block(words: Sequence[str]) -> bool:
    """Whether the words are neither a `vllm serve` command nor only its arguments."""
    text = " ".join(words).lstrip()
    return not (QUOTED_COMMAND.search(text) or KV_TRANSFER_KEY in text or text.startswith(("-", "/")))


def _is_launcher_block(words: Sequence[str]) -> bool:
    return any(LAUNCHER_CALL.search(word) and not QUOTED_COMMAND.search(word) for word in words)


def _reject_unclear_end(word: str) -> None:
    """Raise UsageError if the word may be a value of the last flag, or the start of the next command."""
    if not QUOTED_COMMAND.search(word) and (word in LAUNCHERS or ASSIGNMENT.fullmatch(word)):
        raise UsageError("it is not clear where the second vllm serve command begins; put -- between the commands")


def read_serve_line(words: Sequence[str], *, has_role: bool = False) -> ServeLine:
    """Read one command or block. `has_role`: whether it must be for prefill or decode alone. Raises UsageError."""
    try:
        return _read_line(words, has_role)
    except UsageError as e:
        text = "\n".join(words)
        if LAUNCHER_CALL.search(text) or not _TENSOR_ARGUMENT.search(text):
            raise
        raise UsageError(f"{e.lines[0]}; for a template, {LAUNCHER_ADVICE}") from None


def _read_line(words: Sequence[str], has_role: bool) -> ServeLine:
    servers, is_whole, omissions = read_pasted_command(words)
    if has_role:
        servers = [_restore_launcher_arguments(server) for server in servers]
    parsed = [_parse_flags(server.argv) for server in servers]
    flags, notes = parsed[0]
    ranks = fold_ranks(servers, [own for own, _ in parsed])
    process = ranks.process
    env = dict(process.env)
    role = find_role(flags)
    if has_role:
        notes += _complete_template(flags, role)
    elif role != "both":
        raise UsageError(f"--{KV_TRANSFER_KEY} is for {ROLE_NAMES[role]} alone; {PAIR_ADVICE}")
    model = flags.pop_text("model")
    if model and not is_whole and "/" not in model:
        raise UsageError(f"{format_unknown(model)!r} does not belong to an option of init or a flag of vllm serve")
    is_sized = is_whole and any(name.endswith("-parallel-size") for name in flags)
    for name in flags.keys() & {*PARALLEL_FLAGS, DECODE_CONTEXT_FLAG}:
        flags[name] = str(_pop_count(flags, name))
    tensor = _pop_count(flags, "tensor-parallel-size")
    data = _pop_count(flags, "data-parallel-size")
    local = _pop_count(flags, "data-parallel-size-local", lowest=0)
    is_one_rank = RANK_FLAG in flags and data > 1 and not ranks.per_host
    hosts = _pop_count(flags, "nnodes")
    port = _pop_count(flags, "port")
    rpc_port = _pop_count(flags, "data-parallel-rpc-port")
    notes += _remove_placement(process, model, flags, env)
    for name, value in flags.items():
        reject_unknown(f"--{name}", *get_flag_words(value))
    tls = _pop_certificate(flags)
    env, reserved = format_variables(process, env)
    line = ServeLine(
        model=model,
        args=_format_args(flags),
        env=env,
        rank_env=ranks.own_env,
        commands=select_commands(servers, env, *ranks.own_env),
        unset=process.unset,
        tensor_parallel=tensor,
        data_parallel=data,
        ranks_per_host=ranks.per_host or local,
        hosts_per_replica=hosts,
        is_sized=is_sized,
        is_one_rank=is_one_rank,
        devices=ranks.devices,
        port=port,
        rpc_port=rpc_port,
        tls=tls,
        role=role,
        notes=[*notes, *ranks.notes, *reserved, *omissions],
    )
    if path := next(filter(_RELATIVE_PATH.fullmatch, [*line.tls.values(), *list_flag_paths(line.args)]), None):
        raise UsageError(f"{path} after -- is for vLLM; use its absolute path on the hosts")
    return line


def reject_unknown(name: str, *values: str) -> None:
    """Raise UsageError if a value has unknown parts. The message omits it, because it may hold a key."""
    if not all(map(is_known, values)):
        raise UsageError(f"{name} after -- has a placeholder, or needs a shell; replace it with its value")


def _restore_launcher_arguments(process: StartedProcess) -> StartedProcess:
    """Turn parameters such as `$2` back into text, as in words that the operator has quoted.

    The variable for the NPUs is removed if it has only a parameter, because yrnode assigns them.
    """
    argv = tuple(_WHOLE_LAUNCHER_ARGUMENT.sub(r"$\1", word) for word in process.argv)
    env = {name: _WHOLE_LAUNCHER_ARGUMENT.sub(r"$\1", value) for name, value in process.env.items()}
    if _is_unfilled(env.get(DEVICES)):
        del env[DEVICES]
    return replace(process, argv=argv, env=env)


def _parse_flags(argv: tuple[str, ...]) -> tuple[ParsedFlags, list[str]]:
    """Return the flags, and notes for the operator."""
    reject_disguised_flags(argv, "after --")
    notes = ImportNotes()
    flags = parse_serve_flags(StartedProcess(ALL_SCRIPTS, argv), notes)
    for note in notes.not_read:
        raise UsageError(f"{note.text!r} after --: {note.reason}")
    unclear = {note.text for note in notes.unresolved}
    for name, value in flags.items():
        if f"--{name}" in unclear:
            raise UsageError(f"--{name} after -- is an abbreviation; use the full flag name")
        if isinstance(value, str) and is_known(value) and is_broken_json(value):
            raise UsageError(f"--{name}: its value is not valid JSON; correct it, and put it in single quotes")
    lines = [f"{name} is given twice; as in vLLM, the last value is used" for name in flags.repeated]
    if "config" in flags and not notes.read:
        effect = "so its sizes, port and served name are overridden; repeat them after --"
        lines.append(f"the --config file is not on this machine, {effect}")
    return flags, lines


def _complete_template(flags: ParsedFlags, role: str) -> list[str]:
    """Remove the ports that a launcher would fill in, take such sizes from the connector, and return notes."""
    if role == "both":
        raise UsageError(
            f"it is neither prefill nor decode; its --{KV_TRANSFER_KEY} needs kv_role kv_producer or kv_consumer"
        )
    for name in ("port", "data-parallel-rpc-port"):
        if _is_unfilled(flags.get(name)):
            del flags[name]
    sizes = _find_connector_sizes(flags, role)
    taken = []
    for name, key in _CONNECTOR_SIZES.items():
        if key in sizes and _is_unfilled(flags.get(name, "")):
            flags[name] = str(sizes[key])
            taken.append(format_flag(name, flags[name]))
    return [f"{ROLE_NAMES[role]} has {' and '.join(taken)}, as in its --{KV_TRANSFER_KEY}"] if taken else []


def _is_unfilled(value: object) -> bool:
    """Whether the value is a launcher's argument, or what the operator's shell leaves of an unquoted one."""
    return value in (True, "") or bool(LAUNCHER_ARGUMENT.fullmatch(str(value)))


def _find_connector_sizes(flags: ParsedFlags, role: str) -> Mapping[str, object]:
    for connector in list_connectors(parse_flags(_format_args(flags)).get(KV_TRANSFER_KEY)):
        if isinstance(sizes := connector.extra.get(ROLE_NAMES[role]), dict):
            return sizes
    return {}


def _format_args(flags: ParsedFlags) -> dict[str, Any]:
    """Format the flags as `args` of a group.

    JSON on one line stays as it is, except for the connector, which the cluster file takes only as a mapping.
    """
    args: dict[str, Any] = {name: format_flag_value(value) for name, value in flags.items()}
    for name, value in flags.items():
        # As a string with escaped line breaks, it would be hard to edit.
        if isinstance(value, str) and "\n" in value:
            args[name] = parse_json_mapping(value) or args[name]
    if connector := parse_json_mapping(str(flags.get(KV_TRANSFER_KEY))):
        pop_removed_module(connector)
        args[KV_TRANSFER_KEY] = connector
    return args


def _pop_count(flags: ParsedFlags, name: str, lowest: int = 1) -> int:
    """Remove a flag with a size or a port, and return its value, or 0 if it is missing."""
    if name not in flags:
        return 0
    value = flags.pop(name)
    number = parse_number(value)
    if number is None or not lowest <= number <= LAST_PORT:
        raise UsageError(
            f"{format_unknown(format_flag(name, value))}: must be an integer from {lowest} to {LAST_PORT}"
        )
    return number


def _pop_certificate(flags: ParsedFlags) -> dict[str, str]:
    """Remove the TLS flags, and return them as `tls` of the relay, to which the clients connect."""
    cert = flags.pop_text("ssl-certfile")
    key = flags.pop_text("ssl-keyfile")
    if other := next((name for name in flags if "ssl-" in name), None):
        raise UsageError(f"--{other}: clients connect to the relay, which takes only a certificate and its key")
    return {"cert": cert, "key": key or cert} if cert else {}


def _remove_placement(process: StartedProcess, model: str, flags: ParsedFlags, env: dict[str, str]) -> list[str]:
    """Remove what yrnode sets for each rank, and return notes about it."""
    notes = []
    if host := flags.pop_text("host"):
        effect = "all hosts of the network can reach the URL that deploy prints"
        notes.append(f"--host {format_unknown(host)} is ignored: {effect}")
    with_ray = [name for name in (EXECUTOR_FLAG, "data-parallel-backend") if flags.get(name) == "ray"]
    values = {f"--{name}": flags.pop(name) for name in (*_PLACEMENT_FLAGS, *with_ray) if name in flags}
    variables = list_placement_variables(process, [*filter(None, (model, host)), *values.values()])
    for name in variables:
        env.pop(name, None)
    if removed := [*values, *variables]:
        notes.append(f"ignored because yrnode places the ranks itself: {', '.join(removed)}")
    return notes
