"""Decide which groups get `kv_connector` instead of vLLM's JSON. They do if both give the same connectors."""

from collections.abc import Mapping, Sequence

from yrnode.extras.importer.groups import YamlTable
from yrnode.extras.importer.kv_connectors import ConnectorSettings, convert_connectors, list_connectors
from yrnode.extras.importer.model.import_notes import ImportNotes
from yrnode.extras.importer.vllm import ServeCommand

_SIDES = {"producer": "prefill", "consumer": "decode"}


def convert_group_connectors(
    groups: Mapping[str, Sequence[ServeCommand]], notes: ImportNotes
) -> dict[str, YamlTable]:
    """Return the value of `kv_connector` by group."""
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
    """Return None unless all servers have the same connectors."""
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
    """Mooncake splits the blocks by the `tp_size` of both roles."""
    for role, side in _SIDES.items():
        actual = {str(head.tensor_parallel) for head in heads if head.role == role}
        for head in heads if actual else ():
            for connector in list_connectors(head.transfer_config):
                extra = connector.get("kv_connector_extra_config")
                sizes = extra.get(side) if isinstance(extra, dict) else None
                if isinstance(sizes, dict) and "tp_size" in sizes and str(sizes["tp_size"]) not in actual:
                    text = f"Mooncake's tp_size of the {role}: {sizes['tp_size']}"
                    notes.unresolved.add(head.source, text, f"no {side} group has this size; correct it")
