"""Read `vllm serve`: what it serves, with which ranks, and with which flags and variables."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Any, Literal, TypeAlias

from yrnode.config.doubtful_values import is_broken_json
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import PARALLEL_FLAGS
from yrnode.importer import kv_connectors
from yrnode.importer.flags import FlagValue, ParsedFlags, format_flag, get_flag_words, parse_number
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess, is_python
from yrnode.importer.script_paths import make_absolute
from yrnode.importer.vllm_flags import parse_serve_flags
from yrnode.model.secrets import REDACTED

VLLM_PORT = 8000
DEVICES = "ASCEND_RT_VISIBLE_DEVICES"
API_SERVERS = "api-server-count"

VllmArgs: TypeAlias = dict[str, FlagValue | dict[str, Any]]
"""Flags by name, a JSON object as a mapping."""


@dataclass(eq=False)
class ServeCommand:
    """One `vllm serve`, which runs one or more ranks of a group, or one node's part of a rank."""

    process: StartedProcess
    model: str
    env: dict[str, str]
    args: VllmArgs = field(default_factory=dict)
    """Flags that have no key of their own in the cluster file."""
    group_size: int = 1
    """Ranks of the whole group."""
    first_rank: int = 0
    rank_count: int = 1
    nodes_per_rank: int = 1
    part: int = 0
    """Its position among the nodes of its rank."""
    mode: Literal["external", "headless", "hybrid"] = "external"
    port: int | None = None
    """None if it is headless."""
    tensor_parallel: int = 1
    head_address: str = ""
    """The value of `--data-parallel-address`."""
    rpc_port: int | None = None
    role: str = "both"
    """producer, consumer or both."""
    devices: tuple[int, ...] = ()

    @property
    def source(self) -> ScriptLine:
        return self.process.source

    @property
    def program(self) -> str:
        """The path of `vllm`. For `python -m`, it is that of the same environment."""
        first = self.process.argv[0]
        return os.path.join(os.path.dirname(first), "vllm") if is_python(first) else first

    @property
    def transfer_config(self) -> dict[str, Any]:
        config = self.args.get(KV_TRANSFER_KEY)
        return config if isinstance(config, dict) else {}

    @property
    def is_encoder(self) -> bool:
        config = self.args.get("ec-transfer-config")
        return "mm-encoder-only" in self.args or (isinstance(config, dict) and config.get("ec_role") == "ec_producer")

    @property
    def rank_width(self) -> int:
        """The number of devices that one rank needs on all its nodes."""
        return self.tensor_parallel * prod(parse_number(self.args.get(flag)) or 1 for flag in PARALLEL_FLAGS)

    @property
    def device_count(self) -> int:
        return self.rank_count * self.rank_width // self.nodes_per_rank

    @property
    def first_node_address(self) -> str:
        """The address at which the other servers of the group connect, as it is written."""
        master = self.args.get("master-addr")
        return self.head_address or (master if isinstance(master, str) else "")


def parse_serve_command(process: StartedProcess, notes: ImportNotes) -> ServeCommand:
    flags = parse_serve_flags(process, notes)
    model = flags.pop_text("model")
    server = ServeCommand(process, make_absolute(model, process) if model[:1] == "." else model, dict(process.env))
    _read_parallel_flags(server, flags, notes)
    _move_api_key(server, flags, notes)
    server.devices = parse_devices(server.env)
    server.args = {name: _parse_json(value) for name, value in flags.items()}
    for name, value in flags.items():
        if isinstance(value, str) and partial_values.is_known(value) and is_broken_json(value):
            reason = "its value is not valid JSON after bash has removed the quotes; correct it in the cluster file"
            notes.unresolved.add(server.source, f"--{name}", reason)
    server.role = kv_connectors.find_role(flags)
    if module := kv_connectors.pop_removed_module(server.transfer_config):
        reason = "vllm-ascend no longer has this module, and finds the connector by its name"
        notes.dropped.add(server.source, f"kv_connector_module_path {module}", reason)
    return server


def parse_devices(env: Mapping[str, str]) -> tuple[int, ...]:
    """Return the numbers of the NPUs that the environment makes visible, or none if they are unset or unknown."""
    devices = [parse_number(device.strip()) for device in env.get(DEVICES, "").split(",")]
    return () if None in devices else tuple(device or 0 for device in devices)


def _read_parallel_flags(server: ServeCommand, flags: ParsedFlags, notes: ImportNotes) -> None:
    """Move the flags that have their own keys in the cluster file, and infer the missing ones as vLLM does."""

    def pop_number(name: str) -> int | None:
        value = flags.get(name)
        number = flags.pop_number(name)
        if value is not None and number is None:
            reason = "not a known number, so the default is used; correct it in the cluster file"
            notes.unresolved.add(server.source, format_flag(name, value), reason)
        return number

    size = server.group_size = pop_number("data-parallel-size") or 1
    rank = pop_number("data-parallel-rank")
    start_rank = pop_number("data-parallel-start-rank")
    local_size = pop_number("data-parallel-size-local")
    node_count = pop_number("nnodes") or 1
    node_rank = pop_number("node-rank") or 0
    port = pop_number("port")
    server.rpc_port = pop_number("data-parallel-rpc-port")
    server.tensor_parallel = pop_number("tensor-parallel-size") or 1
    server.head_address = flags.pop_text("data-parallel-address")
    server.nodes_per_rank = max(1, node_count // size)
    server.part = node_rank % server.nodes_per_rank
    server.first_rank = rank or start_rank or node_rank * size // node_count
    is_headless = flags.pop("headless", None) is not None or server.part > 0
    is_hybrid = flags.pop("data-parallel-hybrid-lb", None) is not None or (bool(start_rank) and not is_headless)
    if size > 1 and rank is None and "data-parallel-external-lb" not in flags:
        server.mode = "hybrid" if is_hybrid else "headless"
        server.rank_count = max(1, size // node_count if local_size is None else local_size)
    if is_headless:
        flags.pop("host", None)
        if port is not None:
            notes.dropped.add(server.source, f"--port {port}", "a headless server has no port")
        return
    server.port = port or VLLM_PORT
    if server.mode != "external":
        # Without the flag, vLLM starts an API server for each rank that it balances. Its module starts only one.
        balanced = server.rank_count if is_hybrid or start_rank is not None else size
        has_one = "vllm.entrypoints.openai.api_server" in server.process.argv or "enable-elastic-ep" in flags
        flags.setdefault(API_SERVERS, "1" if has_one else str(balanced))


def _move_api_key(server: ServeCommand, flags: ParsedFlags, notes: ImportNotes) -> None:
    """Move a single key into the environment, where it can refer to a variable."""
    given = flags.get("api-key", server.env.get("VLLM_API_KEY"))
    if given is not None and not any(get_flag_words(given)):
        reason = "is empty, which yrnode refuses because vLLM would accept every request; set a key, or remove it"
        notes.unresolved.add(server.source, "--api-key" if "api-key" in flags else "VLLM_API_KEY", reason)
    if "api-key" not in flags:
        return
    keys = get_flag_words(flags["api-key"])
    text = format_flag("api-key", (REDACTED,) * len(keys))
    if len(keys) == 1:
        server.env["VLLM_API_KEY"] = keys[0]
        del flags["api-key"]
        if partial_values.has_only_variables(keys[0]):
            notes.dropped.add(server.source, text, "moved to VLLM_API_KEY in env, where other users cannot read it")
        else:
            notes.unresolved.add(server.source, text, "not known; it becomes VLLM_API_KEY")


def _parse_json(value: FlagValue) -> FlagValue | dict[str, Any]:
    if isinstance(value, str) and partial_values.is_known(value) and value.lstrip().startswith("{"):
        return kv_connectors.parse_json_mapping(value) or value
    return value
