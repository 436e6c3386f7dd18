"""Find settings of vLLM's KV connectors that contradict each other or the rest of the cluster file."""

import json
from collections.abc import Iterator

from yrnode.config.arguments import list_arg_tables
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group, KvConnector, Mooncake
from yrnode.config.layout import list_group_nodes, list_node_groups
from yrnode.config.peers import list_peers
from yrnode.config.yaml import KeyPath, KeyProblem

KV_TRANSFER_KEY = "kv-transfer-config"
_SECOND_NAMES = {"MooncakePullConnector": "MooncakeConnectorV2"}
_DERIVED_KEYS = {
    "kv_connector": "kv_connector",
    "kv_role": "role",
    "kv_port": "kv_connector.mooncake.kv_port",
    "engine_id": "kv_connector.mooncake.engine_id",
    "kv_connector_module_path": "kv_connector.mooncake.module_path",
}
"""Keys of vLLM's connectors, and the key of the group that they follow from."""
FAILURE_POLICY = "kv_load_failure_policy"


def find_connector_problems(cluster: Cluster, name: str, group: Group) -> Iterator[KeyProblem]:
    """Find the contradictions of one group."""
    path: KeyPath = ("groups", name, "kv_connector")
    mooncake = group.kv_connector.mooncake
    store = group.kv_connector.ascend_store
    for connector, part in (("mooncake", mooncake), ("ascend_store", store)):
        for key in _DERIVED_KEYS.keys() & (part.extra if part else {}).keys():
            text = f"it is derived from groups.{name}.{_DERIVED_KEYS[key]}; remove it, and set that key"
            yield (*path, connector, "extra", key), text
    yield from _check_top_keys(name, group.kv_connector)
    if mooncake is not None:
        yield from _check_mooncake(cluster, name, mooncake)
    crowded = next((node for node, count in group.ranks.items() if count > 1), None)
    if store is not None and "lookup_rpc_port" in store.extra and crowded and group.mode == "external":
        text = f"all ranks on {crowded} would have the same value; remove it: each then gets its own number"
        yield (*path, "ascend_store", "extra", "lookup_rpc_port"), text
    for table, args in list_arg_tables(("groups", name), group):
        if args.get(KV_TRANSFER_KEY, False) is not False:
            text = _find_config_problem(name, group, args[KV_TRANSFER_KEY])
            if text:
                yield (*table, KV_TRANSFER_KEY), text


def find_connector_differences(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find the decode groups with another connector of Mooncake than a prefill group. They get a warning."""
    connectors = {
        name: _SECOND_NAMES.get(mooncake.connector, mooncake.connector)
        for name, group in cluster.groups.items()
        if (mooncake := group.kv_connector.mooncake) and not mooncake.module_path
    }
    for name, own in connectors.items():
        peers = list_peers(cluster, name) if cluster.groups[name].role == "consumer" else ()
        if other := next((peer for peer in peers if connectors.get(peer, own) != own), None):
            text = f"its connector differs from that of groups.{other}, which transfers to it; use the same in both"
            yield ("groups", name, "kv_connector", "mooncake"), text


def find_misplaced_policies(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find a policy for failed loads among the settings of one connector. It gets a warning."""
    for name, group in cluster.groups.items():
        parts = {"mooncake": group.kv_connector.mooncake, "ascend_store": group.kv_connector.ascend_store}
        for connector, part in parts.items():
            if part and FAILURE_POLICY in part.extra:
                path = ("groups", name, "kv_connector", connector, "extra", FAILURE_POLICY)
                yield path, f"vLLM does not read it there; move it to groups.{name}.kv_connector.extra"


def _check_top_keys(name: str, connectors: KvConnector) -> Iterator[KeyProblem]:
    """Yield the problems of `extra`, which adds keys to the JSON, but replaces none that yrnode writes."""
    path = ("groups", name, "kv_connector", "extra")
    if connectors.extra and not (connectors.mooncake or connectors.ascend_store):
        yield path, f"it needs mooncake or ascend_store; for another connector, set {KV_TRANSFER_KEY} in args"
        return
    for key in connectors.extra:
        source = _DERIVED_KEYS.get(key)
        if key == "kv_connector_extra_config":
            yield (*path, key), "it belongs to one connector; set its keys in extra of mooncake or ascend_store"
        elif source and (connectors.mooncake or "mooncake" not in source):
            yield (*path, key), f"it is derived from groups.{name}.{source}; remove it, and set that key"


def _check_mooncake(cluster: Cluster, name: str, own: Mooncake) -> Iterator[KeyProblem]:
    path = ("groups", name, "kv_connector", "mooncake")
    group = cluster.groups[name]
    for key in own.extra.keys() & {"prefill", "decode"}:
        yield (*path, "extra", key), "it is derived from ranks and tensor_parallel of the two groups; remove it"
    nodes = list_group_nodes(group) if group.role == "consumer" else ()
    neighbours = {other: node for node in reversed(nodes) for other in list_node_groups(cluster, node)}
    for other, node in neighbours.items():
        theirs = cluster.groups[other].kv_connector.mooncake
        if theirs and theirs.kv_port == own.kv_port and other in list_peers(cluster, name):
            text = f"{own.kv_port} is groups.{other}.kv_connector.mooncake.kv_port too, and both groups are on {node}"
            yield (*path, "kv_port"), f"{text}; use a different port for each"


def _find_config_problem(name: str, group: Group, value: object) -> str:
    """Check a configuration in `args`. The connectors inside a MultiConnector may have any role."""
    try:
        config = json.loads(value) if isinstance(value, str) else value
    except ValueError:
        return "invalid JSON; use a mapping, {kv_connector: …}"
    if not isinstance(config, dict):
        return "must be a mapping, such as {kv_connector: …}"
    own = f"kv_{group.role}"
    if "role" in group.model_fields_set and (role := config.get("kv_role", own)) != own:
        return f"{KV_TRANSFER_KEY}.kv_role is {role}, and groups.{name}.role {own}; use one role in all places"
    return ""
