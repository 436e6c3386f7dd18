"""List the fixed ports of each node, and find overlaps."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from yrnode.config import hccl, layout
from yrnode.config.arguments import get_rank_settings
from yrnode.config.cluster import Cluster
from yrnode.config.fields import Model
from yrnode.config.group import FIRST_MOONCAKE, Group, Mooncake
from yrnode.config.router import Router
from yrnode.config.yaml import KeyPath, KeyProblem, format_key_path

LAST_PORT = 65535
FIRST_MOONCAKE_PORT = 20000
PEER_API = "yrnode's peer API"
COORDINATOR = "the datasystem's coordinator"
"""Only datasystem 0.10 and later have it, and the cluster file does not show the release."""
_INNER_ROUTER = "the router behind the relay"


@dataclass(frozen=True)
class PortUsage:
    """Ports `first` to `last` of one program, and the key that defines them.

    `hccl`: ports of the devices of `group`. `implied`: no key defines them, so the program uses its default.
    """

    first: int
    last: int
    what: str
    path: KeyPath
    hccl: bool = False
    implied: bool = False
    group: str = ""


def list_node_ports(cluster: Cluster, node: str) -> list[PortUsage]:
    """List every port that the cluster file defines for a node."""
    uses: list[PortUsage] = []

    def add(first: int, what: str, *path: str | int) -> None:
        uses.append(PortUsage(first, first, what, path))

    def add_optional(part: Model, key: str, what: str, *path: str) -> None:
        """Add a port that a node may not need, so that a file may use its default for something else."""
        port = getattr(part, key)
        if key in part.model_fields_set or not any(use.first <= port <= use.last for use in uses):
            add(port, what, *path, key)

    # HCCL comes first, because an overlap is reported at the later one: HCCL's ports often have no key.
    for name in layout.list_node_groups(cluster, node):
        if ports := find_hccl_ports(cluster, name, node):
            uses.append(ports)
    if node in layout.list_etcd_nodes(cluster):
        add(cluster.etcd.client_port, "etcd's client port", "etcd", "client_port")
        add(cluster.etcd.peer_port, "etcd's peer port", "etcd", "peer_port")
    if cluster.datasystem.enabled:
        add(cluster.datasystem.port, "the datasystem worker", "datasystem", "port")
    for name in layout.list_node_groups(cluster, node):
        uses += list_group_port_usages(cluster, name, node)
    if cluster.router and node in cluster.router.all_nodes:
        add(cluster.router.port, "the router", "router", "port")
        if cluster.router.own_port != cluster.router.port:
            add(cluster.router.own_port, _INNER_ROUTER, "router", "relay", "router_port")
    api = layout.get_api_settings(cluster, node)
    api_path = ("nodes", node, "api") if cluster.nodes[node].api else ("api",)
    add(api.port, "yrnode's HTTP interface", *api_path, "listen")
    if cluster.notify and node in cluster.senders and len(cluster.senders) > 1:
        add(cluster.notify.port, "the senders of notifications", "notify", "port")
    for name, service in layout.list_node_services(cluster, node).items():
        if service.port:
            add(service.port, f"service {name}", "services", name, "check")
    has_peer_api = cluster.etcd.tls and cluster.etcd.tls.cert and not cluster.has_own_certificates
    if has_peer_api:
        add_optional(api, "peer_port", PEER_API, *api_path)
    if node in layout.list_coordinator_nodes(cluster):
        add_optional(cluster.datasystem, "coordinator_port", COORDINATOR, "datasystem")
    return uses


def find_free_router_port(cluster: Cluster, router: Router) -> int:
    """Return the first port from the router's own one that no other program certainly uses on its nodes."""
    port = router.own_port
    uses = (use for node in router.all_nodes for use in list_node_ports(cluster, node))
    for use in sorted(uses, key=lambda use: use.first):
        if use.first <= port <= use.last and use.what != _INNER_ROUTER and not use.implied:
            port = use.last + 1
    return port


def find_hccl_ports(cluster: Cluster, name: str, node: str) -> PortUsage | None:
    """Return the group's ports on a node, or None if it has none, or if only the host or each rank sets them."""
    if not hccl.uses_hccl(cluster, name, node) or hccl.find_configured_port(cluster, name, node, hccl.PORT_RANGE):
        return None
    create = partial(PortUsage, what=f"HCCL of {name}", path=("groups", name), hccl=True, group=name)
    highest = hccl.PORTS_PER_GROUP - 1
    if configured := hccl.find_configured_port(cluster, name, node, hccl.BASE_PORT):
        path, value = configured
        if not value.isdecimal() or int(value) > LAST_PORT:
            return None
        # HCCL may need fewer ports. A base outside its documented range gives a warning.
        return create(int(value), min(int(value) + highest, LAST_PORT), path=path)
    if base := hccl.get_derived_base(cluster, name):
        return create(base, base + highest)
    servers = layout.list_group_servers(name, cluster.groups[name], node)
    own_envs = [get_rank_settings(cluster.groups[name], server.first_rank).env for server in servers]
    if own_envs and all(hccl.BASE_PORT in env or hccl.PORT_RANGE in env for env in own_envs):
        return None
    # A device uses the base port plus its own number.
    highest = min(highest, max(layout.list_node_devices(cluster.groups[name], node)))
    return create(hccl.DEFAULT_BASE_PORT, hccl.DEFAULT_BASE_PORT + highest, implied=True)


def find_peer_port(cluster: Cluster, node: str) -> int | None:
    """Return the port of a node's peer API. None without certificates, or if a component has the default port."""
    return next((use.first for use in list_node_ports(cluster, node) if use.what == PEER_API), None)


def list_group_port_usages(cluster: Cluster, name: str, node: str) -> Iterator[PortUsage]:
    """List the ports of a group on a node, apart from HCCL's."""
    group = cluster.groups[name]
    count = group.ranks.get(node, 0)
    is_head = count > 0 and layout.get_head_node(group) == node
    yield from _list_server_ports(name, group, node)
    if is_head and (port := layout.find_master_port(group)):
        yield PortUsage(port, port, f"the master port of {name}", ("groups", name, "args", "master-port"))
    if group.rpc_port and is_head and layout.get_data_parallel_size(group) > 1:
        yield PortUsage(group.rpc_port, group.rpc_port, f"the rpc port of {name}", ("groups", name, "rpc_port"))
    if group.kv_connector.mooncake and count:
        yield from _list_transfer_ports(name, group, group.kv_connector.mooncake, node)


def _list_transfer_ports(name: str, group: Group, mooncake: Mooncake, node: str) -> Iterator[PortUsage]:
    """Yield Mooncake's ports for the group on this node.

    Each device listens on kv_port plus its number in the whole group. The schedulers' ports follow.
    """
    path = ("groups", name, "kv_connector", "mooncake", "kv_port")
    width = layout.get_devices_per_part(group)
    part = layout.get_first_rank(group, node)
    count = group.ranks[node]
    first = mooncake.kv_port + part * width
    yield PortUsage(first, first + count * width - 1, f"Mooncake of {name}", path)
    rank, position = divmod(part, group.nodes_per_rank)
    if mooncake.connector != FIRST_MOONCAKE and position == 0:
        first = mooncake.kv_port + sum(group.ranks.values()) * width + rank
        yield PortUsage(first, first + count - 1, f"Mooncake's schedulers of {name}", path)


def _list_server_ports(name: str, group: Group, node: str) -> Iterator[PortUsage]:
    """Yield the ports of the group's servers on this node. Consecutive ports of the same key are one range."""
    uses: list[PortUsage] = []
    for server in layout.list_group_servers(name, group, node):
        if server.port is None:
            continue
        path = get_port_key(group, server)
        is_next = uses and (uses[-1].path, uses[-1].last + 1) == (path, server.port)
        uses.append(PortUsage(uses.pop().first if is_next else server.port, server.port, f"group {name}", path))
    yield from uses


def get_port_key(group: Group, server: layout.Server) -> KeyPath:
    """Return the key from which the port of a server follows."""
    has_own = get_rank_settings(group, server.first_rank).port is not None
    return ("groups", server.group, *(("per_rank", str(server.first_rank)) if has_own else ()), "port")


def get_random_mooncake_ports(highest_device: int) -> range:
    """Return the ports from which Mooncake chooses its own: 1000 for each NPU of a machine, which has 8 or 16."""
    devices = (highest_device // 8 + 1) * 8
    return range(FIRST_MOONCAKE_PORT, FIRST_MOONCAKE_PORT + 1000 * devices)


def find_port_overlaps(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find ports that two programs certainly share, and ranges that exceed the last port."""
    reported: set[tuple[KeyPath, KeyPath]] = set()
    for node in cluster.nodes:
        uses = list_node_ports(cluster, node)
        for use in uses:
            if use.last > LAST_PORT and (use.path, use.path) not in reported:
                reported.add((use.path, use.path))
                yield use.path, f"it reaches port {use.last} on {node}; use a lower port{_name_missing_key(use)}"
        for other, use, port, is_certain in _list_overlaps(uses):
            if is_certain and (other.path, use.path) not in reported:
                reported.add((other.path, use.path))
                user = f"{other.what} ({format_key_path(other.path)})"
                yield (
                    use.path,
                    f"port {port} of {node} is used by {user} too; use a different port{_name_missing_key(use)}",
                )


def _name_missing_key(use: PortUsage) -> str:
    """Return the advice to set HCCL's base port, if the file lacks it.

    The range that yrnode chooses for HCCL has no key that could be corrected.
    """
    return f" as {hccl.BASE_PORT} in its env" if use.hccl and use.path[-1] != hccl.BASE_PORT else ""


def find_possible_overlaps(cluster: Cluster, node: str) -> Iterator[tuple[PortUsage, PortUsage, int]]:
    """Find two programs that may use the same port: HCCL's default range, or one range for two groups."""
    for other, use, port, is_certain in _list_overlaps(list_node_ports(cluster, node)):
        if not is_certain:
            yield other, use, port


def _list_overlaps(uses: list[PortUsage]) -> Iterator[tuple[PortUsage, PortUsage, int, bool]]:
    """List the pairs of programs with the first common port, and whether both certainly use it."""
    pairs: list[tuple[int, int]] = []
    unfinished: list[int] = []
    for index in sorted(range(len(uses)), key=lambda index: uses[index].first):
        unfinished = [other for other in unfinished if uses[other].last >= uses[index].first]
        pairs += ((min(other, index), max(other, index)) for other in unfinished)
        unfinished.append(index)
    for one, two in ((uses[earlier], uses[later]) for earlier, later in sorted(pairs)):
        # With the same base port, the devices of two groups may still have different ports.
        same_base = one.hccl and two.hccl and one.first == two.first
        yield one, two, max(one.first, two.first), not (one.implied or two.implied or same_base)
