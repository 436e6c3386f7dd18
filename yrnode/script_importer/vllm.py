"""Read `vllm serve`: what it serves, with which ranks, on which node, and with which flags and variables."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Any, TypeAlias

from yrnode.script_importer import kv_connectors
from yrnode.script_importer.flags import FlagValue, ParsedFlags, format_flag, get_flag_words, parse_host_port
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.shell_script import Script, ShellCommand

_SHORT_NAMES = {
    "-tp": "--tensor-parallel-size",
    "-pp": "--pipeline-parallel-size",
    "-dp": "--data-parallel-size",
    "-dpn": "--data-parallel-rank",
    "-dpr": "--data-parallel-start-rank",
    "-dpl": "--data-parallel-size-local",
    "-dpa": "--data-parallel-address",
    "-dpp": "--data-parallel-rpc-port",
    "-dpb": "--data-parallel-backend",
    "-q": "--quantization",
}
_ADDRESS_ENV = ("HCCL_IF_IP", "DS_WORKER_ADDR", "VLLM_HOST_IP")
ADDRESS_VARIABLES = ("local_ip", "LOCAL_IP", "HOST_IP", "host_ip", "NODE_IP", "node_ip")
"""Variables that contain the node's own address in the guides' scripts."""
NIC_VARIABLES = ("HCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")

VllmArgs: TypeAlias = dict[str, FlagValue | dict[str, Any]]
"""Flags by name, a JSON object as a mapping."""


@dataclass
class ServeCommand:
    """One `vllm serve`, which runs one or more ranks of a group."""

    source: ScriptLine
    program: str
    model: str
    env: dict[str, str]
    unset: tuple[str, ...]
    sourced: tuple[str, ...]
    variable_lines: Mapping[str, ScriptLine]
    """Where the script sets each variable."""
    args: VllmArgs = field(default_factory=dict)
    """Flags that have no key of their own in the cluster file."""
    group_size: int = 1
    """Ranks of the whole group."""
    first_rank: int = 0
    rank_count: int = 1
    in_headless_group: bool = False
    """Whether the server of rank 0 balances the load, and the others run without a port."""
    headless: bool = False
    port: int | None = None
    tensor_parallel: int = 1
    head_address: str = ""
    """Address of rank 0."""
    rpc_port: int | None = None
    connectors: kv_connectors.ConnectorSettings | None = None
    role: str = "both"
    """producer, consumer or both."""
    address: str = ""
    """Address of its node, empty if unknown."""
    address_candidates: list[str] = field(default_factory=list)
    """Addresses that the script seems to run on, the most reliable first."""
    nic: str = ""
    devices: tuple[int, ...] = ()
    launched_by: ScriptLine | None = None
    """The line that starts it through run_dp_template.sh. All servers of one line run on one node."""
    group_key: str = ""
    """Identifies the group of a server that is started through run_dp_template.sh."""

    def locate_variable(self, name: str) -> ScriptLine:
        return self.variable_lines.get(name, self.source)


def is_serve_command(words: list[str]) -> bool:
    return len(words) > 1 and os.path.basename(words[0]) == "vllm" and words[1] == "serve"


def parse_serve_command(
    script: Script,
    command: ShellCommand,
    words: list[str],
    notes: ImportNotes,
    parameters: Mapping[str, str] | None = None,
) -> ServeCommand:
    """Parse `vllm serve …`. `parameters`: values of `$1`, `$2` and so on."""
    parameters = parameters or {}
    source = command.source
    flags = ParsedFlags(
        [_normalize_flag(partial_values.fill_parameters(word, parameters)) for word in words[2:]], _SHORT_NAMES
    )
    flags.report_unexpected(source, notes, leading=1)
    server = ServeCommand(
        source=source,
        program=words[0],
        model=flags.pop_text("model") or next(iter(flags.leading), ""),
        env={name: partial_values.fill_parameters(value, parameters) for name, value in command.env.items()},
        unset=command.unset,
        sourced=tuple(path for line, path in script.sourced if line < source),
        variable_lines=script.lines,
    )
    _read_parallel_flags(server, flags, notes)
    _move_api_key(server, flags, notes)
    _read_connectors(server, flags, notes)
    env = server.env
    hosts = [env.get(name, "") for name in _ADDRESS_ENV] + [script.variables.get(n, "") for n in ADDRESS_VARIABLES]
    hosts = [parse_host_port(host)[0] if ":" in host else host for host in hosts]
    host_flag = flags.get("host")
    hosts += [host_flag] if isinstance(host_flag, str) else []
    server.address_candidates = list(dict.fromkeys(filter(is_address, hosts)))
    server.address = next(iter(server.address_candidates), "")
    server.nic = next((env[name] for name in NIC_VARIABLES if name in env and partial_values.is_known(env[name])), "")
    devices = env.get("ASCEND_RT_VISIBLE_DEVICES", "").split(",")
    if all(device.strip().isdecimal() and len(device) < 6 for device in devices):
        server.devices = tuple(map(int, devices))
    server.args = {name: _parse_json(value) for name, value in flags.items()}
    return server


def _normalize_flag(word: str) -> str:
    """Write `--max_model_len` as `--max-model-len`, as vLLM does."""
    if not word.startswith("--"):
        return word
    name, equals, value = word.partition("=")
    name, dot, key = name.partition(".")
    return name.replace("_", "-") + dot + key + equals + value


def _read_parallel_flags(server: ServeCommand, flags: ParsedFlags, notes: ImportNotes) -> None:
    """Move the flags that have their own keys in the cluster file."""

    def pop_number(name: str) -> int | None:
        value = flags.get(name)
        number = flags.pop_number(name)
        if value is not None and number is None:
            reason = "not a known number, so the default is used; correct it in the cluster file"
            notes.unresolved.add(server.source, format_flag(name, value), reason)
        return number

    group_size = pop_number("data-parallel-size") or 1
    rank = pop_number("data-parallel-rank")
    start_rank = pop_number("data-parallel-start-rank")
    local_size = pop_number("data-parallel-size-local")
    server.port = pop_number("port")
    server.rpc_port = pop_number("data-parallel-rpc-port")
    server.tensor_parallel = pop_number("tensor-parallel-size") or 1
    server.head_address = flags.pop_text("data-parallel-address")
    server.headless = flags.pop("headless", None) is not None
    server.group_size = group_size
    server.first_rank = start_rank or 0 if rank is None else rank
    server.in_headless_group = rank is None and group_size > 1
    if server.in_headless_group:
        # Without a local size, all ranks run on this node.
        server.rank_count = max(1, group_size if local_size is None else local_size)
    if server.headless:
        flags.pop("host", None)
        if server.port is not None:
            notes.dropped.add(server.source, f"--port {server.port}", "a headless server has no port")
        server.port = None


def _move_api_key(server: ServeCommand, flags: ParsedFlags, notes: ImportNotes) -> None:
    """Move the key into the environment, because every user of the host can read a command line."""
    if "api-key" not in flags:
        return
    keys = get_flag_words(flags["api-key"])
    text = format_flag("api-key", flags["api-key"])
    if len(keys) == 1:
        server.env["VLLM_API_KEY"] = keys[0]
        del flags["api-key"]
        notes.dropped.add(server.source, text, "moved to VLLM_API_KEY in env, where other users cannot read it")
    elif keys:
        reason = "every user of the host can read the keys in the command line; with a single key, use VLLM_API_KEY"
        notes.unresolved.add(server.source, text, reason)


def _read_connectors(server: ServeCommand, flags: ParsedFlags, notes: ImportNotes) -> None:
    text = flags.get("kv-transfer-config")
    config = kv_connectors.parse_json_mapping(partial_values.format_unknown(text)) if isinstance(text, str) else None
    if not isinstance(text, str) or config is None:
        return
    server.role = kv_connectors.get_kv_role(config) or "both"
    # A template with parameters is read again, with their values.
    server.connectors = kv_connectors.convert_connectors(config) if partial_values.is_known(text) else None
    if server.connectors is None:
        return
    del flags["kv-transfer-config"]
    if module := server.connectors.removed_module:
        reason = "vllm-ascend no longer has this module, and finds the connector by its name"
        notes.dropped.add(server.source, f"kv_connector_module_path {module}", reason)


def is_address(text: str) -> bool:
    """Return whether the text is an IPv4 address that a host can have."""
    try:
        address = IPv4Address(text)
    except ValueError:
        return False
    return not (address.is_unspecified or address.is_multicast or text == "255.255.255.255")


def _parse_json(value: FlagValue) -> FlagValue | dict[str, Any]:
    if isinstance(value, str) and partial_values.is_known(value) and value.lstrip().startswith("{"):
        return kv_connectors.parse_json_mapping(value) or value
    return value
