"""Find the `vllm serve` commands that belong together, and build their entry of `groups`.

Two commands with `--data-parallel-size 2`, the same `--data-parallel-address` and the ranks 0 and 1 become

    serve:
      ranks: {n0: 1, n1: 1}
      model: /models/a
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, TypeAlias

from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.importer.addresses import ALL_ADDRESSES, is_loopback
from yrnode.importer.flags import format_flag_value, get_flag_words
from yrnode.importer.kv_connectors import ConnectorSettings, convert_connectors, list_connectors
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import is_address
from yrnode.importer.nodes import NodeDrafts
from yrnode.importer.rank_settings import format_env, list_unset_variables, remove_derived_args, remove_derived_env
from yrnode.importer.vllm import API_SERVERS, DEVICES, ServeCommand, VllmArgs
from yrnode.model.grouping import group_pairs

YamlTable: TypeAlias = dict[str, Any]

_ROLE_ORDER = ("producer", "consumer", "both")
_SIDES = {"producer": "prefill", "consumer": "decode"}


def group_servers(servers: Sequence[ServeCommand], notes: ImportNotes) -> list[list[ServeCommand]]:
    """Group the servers that connect to the same rank 0. Prefill groups come first, each in the order of ranks."""
    by_key: dict[Hashable, list[dict[tuple[int, int], ServeCommand]]] = {}
    for server in servers:
        position = server.first_rank, server.part
        twins = by_key.setdefault(_identify_group(server), [])
        group = next((group for group in twins if position not in group), None)
        if group is not None:
            group[position] = server
        elif twins and is_address(server.first_node_address):
            reason = "omitted because another script starts the same rank of the same group"
            notes.not_read.add(server.source, f"rank {server.first_rank}", reason)
        else:
            twins.append({position: server})
    groups = [[group[position] for position in sorted(group)] for twins in by_key.values() for group in twins]
    for members in groups:
        _report_missing_ranks(members, notes)
    return sorted(groups, key=lambda group: _ROLE_ORDER.index(group[0].role))


def _identify_group(server: ServeCommand) -> Hashable:
    if server.rank_count >= server.group_size and server.nodes_per_rank == 1:
        return server
    address = server.first_node_address
    # vLLM's default is a loopback address, which only the ranks of one node share.
    node = server.process.address if not address or is_loopback(address) else ""
    return address, node, server.rpc_port, str(server.args.get("master-port")), server.group_size, server.role


def _report_missing_ranks(group: Sequence[ServeCommand], notes: ImportNotes) -> None:
    reason = "no script starts them; import the scripts of all nodes together"
    size = group[0].group_size
    ranks = [server for server in group if server.part == 0] or group[:1]
    ends = [0, *(server.first_rank + server.rank_count for server in ranks)]
    starts = [*(server.first_rank for server in ranks), size]
    for server, first, end in zip((*ranks, ranks[-1]), ends, starts, strict=True):
        if first < end:
            text = f"rank {first}" if first == end - 1 else f"ranks {first} to {end - 1}"
            notes.unresolved.add(server.source, f"{text} of {size}", reason)
        elif first > end:
            reason_of_overlap = "started twice, or beyond --data-parallel-size; correct ranks in the cluster file"
            notes.unresolved.add(server.source, f"rank {end} of {size}", reason_of_overlap)
    node_count = len(ranks) * group[0].nodes_per_rank
    if len(group) < node_count:
        notes.unresolved.add(group[0].source, f"{node_count - len(group)} of the nodes of --nnodes", reason)


class GroupEntry:
    """One entry of `groups`, without `peer`."""

    def __init__(self, servers: Sequence[ServeCommand], nodes: NodeDrafts, notes: ImportNotes) -> None:
        self._servers = servers
        self._nodes = nodes
        self._notes = notes
        self._by_node = group_pairs((nodes.assign(server.process).name, server) for server in servers)

    def build(self, datasystem: Mapping[str, Any], connectors: YamlTable) -> YamlTable:
        """Build the group's entry.

        `datasystem`: that section of the file. `connectors`: `kv_connector`, which replaces vLLM's flag.
        """
        head = self._servers[0]
        self._check_consistency()
        args = {server: self._list_args(server, bool(connectors)) for server in self._servers}
        store = datasystem if "ascend_store" in connectors else None
        env = {server: self._list_env(server, store) for server in self._servers}
        entry: YamlTable = {
            "ranks": {name: sum(s.rank_count for s in servers) for name, servers in self._by_node.items()},
            "nodes_per_rank": head.nodes_per_rank if head.nodes_per_rank > 1 else None,
            "tensor_parallel": head.tensor_parallel,
            "devices": self._list_devices(),
            "mode": self._choose_mode(),
            "role": head.role if head.role != "both" else None,
            "port": head.port,
            "rpc_port": head.rpc_port if head.group_size > 1 else None,
            "model": self._format_model(),
            "unset": list_unset_variables(self._servers, list(env.values()), self._notes),
            "kv_connector": connectors,
            "nodes": defaultdict(dict),
            "per_rank": defaultdict(dict),
        }
        self._distribute(entry, "args", args)
        self._distribute(entry, "env", env)
        for servers in self._by_node.values():
            for number, server in enumerate(server for server in servers if server.port and head.port):
                if server.port != entry["port"] + number:
                    entry["per_rank"][server.first_rank]["port"] = server.port
        entry["per_rank"] = dict(sorted(entry["per_rank"].items()))
        entry["nodes"] = {name: entry["nodes"][name] for name in self._by_node if name in entry["nodes"]}
        return {key: value for key, value in entry.items() if value}

    def _check_consistency(self) -> None:
        """Add notes for settings that must be the same for the whole group."""
        head = self._servers[0]
        for server in self._servers:
            for text, differs in (
                (f"--tensor-parallel-size {server.tensor_parallel}", server.tensor_parallel != head.tensor_parallel),
                ("the model", server.model != head.model),
                ("--data-parallel-rank", (server.mode == "external") != (head.mode == "external")),
            ):
                if differs:
                    reason = f"differs from {head.source}, whose value is used for the whole group"
                    self._notes.not_read.add(server.source, text, reason)

    def _choose_mode(self) -> str | None:
        if self._servers[0].mode == "external":
            return None
        return "hybrid" if any(server.mode == "hybrid" for server in self._servers) else "headless"

    def _format_model(self) -> str:
        head = self._servers[0]
        if head.model.startswith("."):
            reason = "was relative to where the script was run, and is now relative to the cluster file; check it"
            self._notes.unresolved.add(head.source, head.model, reason)
        elif not head.model or not partial_values.is_known(head.model):
            self._notes.unresolved.add(head.source, f"--model {head.model}", "not known; set it in the cluster file")
        return partial_values.format_unknown(head.model) or "unknown"

    def _list_devices(self) -> dict[str, list[int]]:
        """List the devices of each node that does not use 0, 1 and so on. A server takes the first that it sees."""
        found = {}
        for name, servers in self._by_node.items():
            devices = [device for server in servers for device in server.devices[: server.device_count]]
            count = sum(server.device_count for server in servers)
            if len(set(devices)) == count and devices != list(range(count)):
                found[name] = devices
        return found

    def _list_args(self, server: ServeCommand, has_connector_key: bool) -> YamlTable:
        nodes = self._nodes
        head = self._servers[0]
        node = nodes.assign(server.process)
        args: VllmArgs = dict(server.args)
        if server.port is None and API_SERVERS in head.args:
            # So it becomes a flag of the group. yrnode leaves it out for a headless server.
            args[API_SERVERS] = head.args[API_SERVERS]
        elif server.port is not None and len(nodes) == 1 and node.has_loopback_address:
            # yrnode would let it listen only on that address.
            args.setdefault("host", ALL_ADDRESSES)
        if has_connector_key:
            del args[KV_TRANSFER_KEY]
        args = remove_derived_args(server, args, node, nodes.assign(head.process).address, self._notes)
        return {name: self._format_arg(server, name, value) for name, value in args.items()}

    def _list_env(self, server: ServeCommand, datasystem: Mapping[str, Any] | None) -> dict[str, str]:
        node = self._nodes.assign(server.process)
        env = remove_derived_env(server.process, server.env, node, datasystem, self._notes)
        devices = [device for other in self._by_node[node.name] for device in other.devices]
        fits = all(len(other.devices) == other.device_count for other in self._by_node[node.name])
        if fits and len(set(devices)) == len(devices):
            env.pop(DEVICES, None)
        return format_env(server.process, env, self._notes)

    def _distribute(self, entry: YamlTable, key: str, tables: Mapping[ServeCommand, YamlTable]) -> None:
        """Write each value once: for the group, else for a node, else for a rank."""
        entry[key] = _find_usual_values(list(tables.values()))
        for name, servers in self._by_node.items():
            of_node = _find_usual_values([tables[server] for server in servers])
            if own := _subtract(of_node, entry[key]):
                entry["nodes"][name][key] = own
            for server in servers:
                if own := _subtract(tables[server], entry[key] | of_node):
                    entry["per_rank"][server.first_rank][key] = own

    def _format_arg(self, server: ServeCommand, name: str, value: Any) -> Any:
        if isinstance(value, dict):
            return value
        for word in get_flag_words(value):
            if not partial_values.is_known(word):
                reason = "not known; set it in the cluster file"
                self._notes.unresolved.add(server.source, f"--{name} {word}", reason)
        return format_flag_value(value)


def _find_usual_values(tables: Sequence[YamlTable]) -> YamlTable:
    """Return the keys that all tables have, with the value that most of them have."""
    found = {}
    for key in (key for key in tables[0] if all(key in table for table in tables)):
        ((usual, count),) = Counter(repr(table[key]) for table in tables).most_common(1)
        if 2 * count > len(tables):
            found[key] = next(table[key] for table in tables if repr(table[key]) == usual)
    return found


def _subtract(table: YamlTable, inherited: YamlTable) -> YamlTable:
    return {key: value for key, value in table.items() if key not in inherited or repr(inherited[key]) != repr(value)}


def convert_group_connectors(
    groups: Mapping[str, Sequence[ServeCommand]], notes: ImportNotes
) -> dict[str, YamlTable]:
    """Return the value of `kv_connector` for each group to which it gives the same connectors as vLLM's JSON."""
    heads = {name: servers[0] for name, servers in groups.items()}
    _compare_widths(list(heads.values()), notes)
    found = {name: settings for name, servers in groups.items() if (settings := _convert_common(servers))}
    # yrnode derives Mooncake's sizes from the groups of both roles.
    paired = {name: head for name, head in heads.items() if head.role in _SIDES}
    sizes = {head.role: _get_size(head) for head in paired.values()}
    expected = sizes.get("producer"), sizes.get("consumer")
    fits = len(sizes) == len(_SIDES) and all(
        name in found and found[name].sizes == expected and _get_size(head) == sizes[head.role]
        for name, head in paired.items()
    )
    usable = {name: s.keys for name, s in found.items() if "mooncake" not in s.keys or (fits and name in paired)}
    for name in usable:
        _report_lookup_port(groups[name], notes)
    return usable


def _convert_common(servers: Sequence[ServeCommand]) -> ConnectorSettings | None:
    """Convert the connectors of the servers, or return None unless all have the same."""
    first = convert_connectors(servers[0].transfer_config)
    for server in servers:
        own = convert_connectors(server.transfer_config)
        if first is None or own is None or (own.keys, own.sizes) != (first.keys, first.sizes):
            return None
        if any(flag.startswith("kv-transfer-config.") for flag in server.args):
            return None
    return first


def _get_size(head: ServeCommand) -> dict[str, int]:
    return {"dp_size": head.group_size, "tp_size": head.tensor_parallel}


def _report_lookup_port(servers: Sequence[ServeCommand], notes: ImportNotes) -> None:
    for server in servers:
        settings = convert_connectors(server.transfer_config)
        if settings and settings.lookup_port not in ("", str(server.first_rank)):
            reason = f"becomes {server.first_rank}, because each rank of a node needs its own number"
            notes.dropped.add(server.source, f'"lookup_rpc_port": "{settings.lookup_port}"', reason)
            return


def _compare_widths(heads: Sequence[ServeCommand], notes: ImportNotes) -> None:
    """Add a note if Mooncake's `tp_size` of a role matches no group. It splits the blocks by both sizes."""
    for role, side in _SIDES.items():
        actual = {str(head.tensor_parallel) for head in heads if head.role == role}
        for head in heads if actual else ():
            for connector in list_connectors(head.transfer_config):
                extra = connector.get("kv_connector_extra_config")
                sizes = extra.get(side) if isinstance(extra, dict) else None
                if isinstance(sizes, dict) and "tp_size" in sizes and str(sizes["tp_size"]) not in actual:
                    text = f"Mooncake's tp_size of the {role}: {sizes['tp_size']}"
                    notes.unresolved.add(head.source, text, f"no {side} group has this size; correct it")
