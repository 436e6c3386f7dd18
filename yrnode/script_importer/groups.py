"""Build the `groups` of the cluster file from the `vllm serve` commands that belong together.

Two commands with `--data-parallel-size 2`, the same `--data-parallel-address` and the ranks 0 and 1 become

    serve:
      ranks: {n0: 1, n1: 1}
      model: /models/a
"""

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias, TypeVar

from yrnode.script_importer.flags import format_flag_value, get_flag_words, parse_number
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ImportNotes
from yrnode.script_importer.nodes import NodeDrafts
from yrnode.script_importer.rank_settings import (
    count_rank_devices,
    format_env,
    list_unset_variables,
    remove_derived_args,
    remove_derived_env,
)
from yrnode.script_importer.vllm import ServeCommand

V = TypeVar("V")
YamlTable: TypeAlias = dict[str, Any]

DEFAULT_START_TIMEOUT_S = 1800
_ROLE_ORDER = ("producer", "consumer", "both")


def group_servers(servers: Sequence[ServeCommand], notes: ImportNotes) -> list[list[ServeCommand]]:
    """Group the servers that connect to the same rank 0. Prefill groups come first, each in the order of ranks."""
    groups: dict[str, list[ServeCommand]] = {}
    for number, server in enumerate(servers):
        key = server.group_key or f"single {number}"
        if not server.group_key and server.group_size > 1:
            key = f"{server.head_address} {server.rpc_port} {server.group_size} {server.role}"
        group = groups.setdefault(key, [])
        if any(other.first_rank == server.first_rank for other in group):
            reason = "left out, because another script starts the same rank of the same group"
            notes.not_read.add(server.source, f"rank {server.first_rank}", reason)
        else:
            group.append(server)
    return [
        sorted(group, key=lambda server: server.first_rank)
        for group in sorted(groups.values(), key=lambda group: _ROLE_ORDER.index(group[0].role))
    ]


class GroupEntry:
    """One entry of `groups`, without `peer`."""

    def __init__(self, servers: Sequence[ServeCommand], nodes: NodeDrafts, notes: ImportNotes) -> None:
        self._servers = servers
        self._nodes = nodes
        self._notes = notes
        self._by_node: dict[str, list[ServeCommand]] = {}
        for server in servers:
            self._by_node.setdefault(nodes.get_by_server(server).name, []).append(server)

    def build(self, datasystem: YamlTable) -> YamlTable:
        """Build the entry. `datasystem`: that section of the cluster file."""
        head = self._servers[0]
        servers = self._servers
        nodes = self._nodes
        notes = self._notes
        self._check_consistency()
        devices = self._list_devices()
        if head.model.startswith("."):
            reason = "was relative to where the script was run, and is now relative to the cluster file; check it"
            notes.unresolved.add(head.source, head.model, reason)
        head_address = nodes.get_by_server(head).address
        args = [remove_derived_args(s, nodes.get_by_server(s), head_address, notes) for s in servers]
        env = [remove_derived_env(s, nodes.get_by_server(s), datasystem, devices is not None, notes) for s in servers]
        common_args, node_args = self._separate_common(args, "--")
        common_env, node_env = self._separate_common(env, "")
        entry: YamlTable = {
            "ranks": {name: sum(s.rank_count for s in group) for name, group in self._by_node.items()},
            "tensor_parallel": head.tensor_parallel,
            "devices": devices,
            "mode": "headless" if head.in_headless_group else None,
            "role": head.role if head.role != "both" else None,
            "port": self._find_port(),
            "rpc_port": head.rpc_port if head.group_size > 1 else None,
            "model": self._format_arg(head, "model", head.model or "unknown"),
            "args": {name: self._format_arg(head, name, value) for name, value in common_args.items()},
            "env": format_env(head, common_env, notes),
            "unset": list_unset_variables(servers, env, notes),
            "kv_connector": self._get_connectors(),
        }
        ready_timeout_s = parse_number(common_env.get("VLLM_ENGINE_READY_TIMEOUT_S")) or 0
        if ready_timeout_s > DEFAULT_START_TIMEOUT_S:
            entry["start_timeout"] = f"{ready_timeout_s}s"
        own: YamlTable = {}
        for name, (server, *_) in self._by_node.items():
            own_args = {key: self._format_arg(server, key, value) for key, value in node_args[name].items()}
            own_env = format_env(server, node_env[name], notes)
            own[name] = {key: value for key, value in (("args", own_args), ("env", own_env)) if value}
        entry["nodes"] = {name: settings for name, settings in own.items() if settings}
        return {key: value for key, value in entry.items() if value or key == "tensor_parallel"}

    def _check_consistency(self) -> None:
        """Add notes for missing ranks, and for settings that must be the same for the whole group."""
        head = self._servers[0]
        next_rank = 0
        for server in self._servers:
            if server.first_rank != next_rank:
                self._report_missing_ranks(server, next_rank, server.first_rank - 1)
            next_rank = server.first_rank + server.rank_count
            for name, expected, value in (
                ("--tensor-parallel-size", head.tensor_parallel, server.tensor_parallel),
                ("the model", head.model, server.model),
                ("--headless", head.in_headless_group, server.in_headless_group),
                ("the KV connectors", _get_connector_keys(head), _get_connector_keys(server)),
            ):
                if value != expected:
                    text = f"{name} {value}" if name == "--tensor-parallel-size" else name
                    reason = f"differs from {head.source}, whose value is used for the whole group"
                    self._notes.not_read.add(server.source, text, reason)
        if next_rank != head.group_size:
            self._report_missing_ranks(self._servers[-1], next_rank, head.group_size - 1)

    def _report_missing_ranks(self, server: ServeCommand, first: int, last: int) -> None:
        text = f"{f'rank {first}' if first == last else f'ranks {first} to {last}'} of {server.group_size}"
        reason = "no script starts them; import the scripts of all nodes together"
        self._notes.unresolved.add(server.source, text, reason)

    def _list_devices(self) -> dict[str, list[int]] | None:
        """List the devices of each node that does not use 0, 1 and so on. None if they do not fit the ranks."""
        found = {}
        for name, servers in self._by_node.items():
            devices = [device for server in servers for device in server.devices]
            count = sum(server.rank_count * count_rank_devices(server) for server in servers)
            if len(devices) != count:
                return None
            if devices != list(range(count)):
                found[name] = devices
        return found

    def _find_port(self) -> int | None:
        """Return the port of the first rank of each node. The other ranks of the node use the next ones."""
        port = None
        for servers in self._by_node.values():
            for number, server in enumerate(server for server in servers if not server.headless):
                if server.port is None:
                    reason = "not known, so yrnode uses 6600, not 8000 as vLLM does; to change it, set port"
                    self._notes.unresolved.add(server.source, "--port", reason)
                    continue
                port = server.port - number if port is None else port
                if server.port != port + number:
                    reason = f"becomes {port + number}, because ports count up from {port} on every node of the group"
                    self._notes.unresolved.add(server.source, f"--port {server.port}", reason)
        return port

    def _separate_common(
        self, tables: Sequence[Mapping[str, V]], prefix: str
    ) -> tuple[dict[str, V], dict[str, dict[str, V]]]:
        """Separate the values of all servers from those of single nodes. `prefix`: that of the names in notes."""
        common = {k: v for k, v in tables[0].items() if all(k in table and table[k] == v for table in tables)}
        by_node: dict[str, dict[str, V]] = {}
        for server, table in zip(self._servers, tables, strict=True):
            name = self._nodes.get_by_server(server).name
            own = {key: value for key, value in table.items() if key not in common}
            expected = by_node.setdefault(name, own)
            for key in {**own, **expected}:
                if key not in own or key not in expected or own[key] != expected[key]:
                    reason = f"differs between the ranks of {name}; the cluster file has one value for all of them"
                    self._notes.not_read.add(server.source, f"{prefix}{key}", reason)
        return common, by_node

    def _format_arg(self, server: ServeCommand, name: str, value: Any) -> Any:
        if isinstance(value, dict):
            return value
        for word in get_flag_words(value):
            if not partial_values.is_known(word):
                reason = "not known; write it into the cluster file"
                self._notes.unresolved.add(server.source, f"--{name} {word}", reason)
        return format_flag_value(value)

    def _get_connectors(self) -> YamlTable | None:
        for server in self._servers:
            port = server.connectors.lookup_port if server.connectors else ""
            if port and port != str(server.first_rank):
                reason = f"becomes {server.first_rank}, because each rank of a node needs its own number"
                self._notes.dropped.add(server.source, f'"lookup_rpc_port": "{port}"', reason)
                break
        return _get_connector_keys(self._servers[0])


def _get_connector_keys(server: ServeCommand) -> YamlTable | None:
    return server.connectors.keys if server.connectors else None


def compare_connector_sizes(groups: Sequence[Sequence[ServeCommand]], notes: ImportNotes) -> None:
    """Compare the sizes in Mooncake's configuration with those of the groups, which yrnode uses."""
    for server, *_ in groups:
        if server.connectors is None or "mooncake" not in server.connectors.keys:
            continue
        for role, sizes in zip(("producer", "consumer"), server.connectors.sizes, strict=True):
            heads = [group[0] for group in groups if group[0].role == role]
            actual = [{"dp_size": head.group_size, "tp_size": head.tensor_parallel} for head in heads]
            if sizes not in actual:
                reason = "not the size of the group that the scripts start, which yrnode uses instead"
                notes.unresolved.add(server.source, f"Mooncake's size of the {role}: {sizes}", reason)
