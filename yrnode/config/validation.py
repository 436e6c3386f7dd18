"""Find values of the cluster file that are valid alone, but cannot work together."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from itertools import chain, islice
from pathlib import Path
from urllib.parse import urlsplit

from yrnode.config import group_problems, kv_connectors, layout, layout_flags, ports
from yrnode.config.arguments import list_arg_tables, list_env_tables
from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import ETCD_TABLES, EXPOSED_PASSWORD, WORKER_LOGIN
from yrnode.config.error_messages import suggest_word
from yrnode.config.group import FAULT_TOLERANCE_FLAGS, Group
from yrnode.config.limits import MAX_PROBLEMS
from yrnode.config.notify import find_receiver_problems
from yrnode.config.paths import MAX_SOCKET_PATH_BYTES
from yrnode.config.peers import find_peer_problems
from yrnode.config.router_problems import find_router_problems
from yrnode.config.service import ADDRESS_PLACEHOLDER
from yrnode.config.yaml import KeyPath, KeyProblem
from yrnode.model.blockers import PROTECTIVE, list_reducible_names
from yrnode.model.layout import KEEPALIVED, name_service

RESERVED_NAMES = frozenset({"all", "cache", "etcd", "worker", "router"})
"""Targets of commands such as `yrnode stop`. No node and no group can have these names."""
_RESERVED_GROUPS = RESERVED_NAMES | {"rank", "node"}
_NOT_HEADLESS = (
    *("data-parallel-external-lb", "data-parallel-hybrid-lb", "data-parallel-multi-port-external-lb"),
    *FAULT_TOLERANCE_FLAGS,
)
"""Flags of vLLM that need a server for each rank."""
_LAYOUT_FLAGS = (
    *("tensor-parallel-size", "data-parallel-size", "data-parallel-size-local", "data-parallel-rank"),
    *("data-parallel-start-rank", "data-parallel-rpc-port", "headless", "port"),
)
_VLLM_FLAGS = {"model": "model"} | {flag: layout_flags.GROUP_KEYS[flag] for flag in _LAYOUT_FLAGS}
"""Flags of `vllm serve` that must not contradict a key of the group. Other spellings only get a warning."""
_OWN_KEY = "it has its own key; set"
_FIXED = "yrnode sets it and needs its value; remove it"
_WORKER_FLAGS = {
    "worker_address": f"{_OWN_KEY} datasystem.port",
    "shared_memory_size_mb": f"{_OWN_KEY} datasystem.shared_memory",
    "node_timeout_s": f"{_OWN_KEY} datasystem.node_timeout",
    "node_dead_timeout_s": f"{_OWN_KEY} datasystem.node_dead_timeout",
    "enable_huge_tlb": f"{_OWN_KEY} datasystem.huge_pages",
    "remote_h2d_device_ids": f"{_OWN_KEY} datasystem.remote_h2d",
    "cluster_name": f"{_OWN_KEY} datasystem.cluster_name",
    "etcd_address": "it is derived from etcd; remove it",
    **dict.fromkeys(("enable_etcd_auth", "etcd_ca"), "it is derived from etcd.tls; remove it"),
    "unix_domain_socket_dir": "it is derived from run_dir; remove it",
    **dict.fromkeys(("etcd_username", "etcd_password"), f"{EXPOSED_PASSWORD}; remove it, and set {WORKER_LOGIN}"),
}
"""Flags of the worker that `datasystem.args` cannot have, and what to do instead."""
_ETCD_FLAGS = {
    **dict.fromkeys(("name", "initial-cluster"), f"{_OWN_KEY} etcd.nodes"),
    **dict.fromkeys(("data-dir", "wal-dir"), f"{_OWN_KEY} etcd.data_dir"),
    **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"{_OWN_KEY} etcd.client_port"),
    **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), f"{_OWN_KEY} etcd.peer_port"),
    **dict.fromkeys(("trusted-ca-file", "cert-file", "key-file"), f"{_OWN_KEY} etcd.tls"),
    **dict.fromkeys(("peer-trusted-ca-file", "peer-cert-file", "peer-key-file"), f"{_OWN_KEY} etcd.tls"),
    # yrnode needs the gateway, the log, and control over the members.
    **dict.fromkeys(("initial-cluster-state", "initial-cluster-token", "force-new-cluster", "config-file"), _FIXED),
    **dict.fromkeys(("enable-grpc-gateway", "logger", "log-outputs", "discovery", "discovery-srv", "proxy"), _FIXED),
}
"""Flags of etcd that `etcd.args` cannot have, and what to do instead."""


def find_problems(cluster: Cluster) -> list[KeyProblem]:
    """List the contradictions between values. The list is empty if the file can work."""
    problems = list(islice(_find_contradictions(cluster), MAX_PROBLEMS))
    # Overlaps are checked last, because the other problems cause some of them.
    overlaps = chain(ports.find_port_overlaps(cluster), _find_device_overlaps(cluster))
    return problems or list(islice(overlaps, MAX_PROBLEMS))


def choose_router_port(cluster: Cluster) -> Cluster:
    """Return the cluster with a `router_port` for the program behind the relay, if its default one is taken."""
    router = cluster.router
    if router is None or router.relay is None or router.relay.router_port or router.own_port == router.port:
        return cluster
    # The ports of a contradictory file cannot be listed.
    if (
        any(_find_contradictions(cluster))
        or (port := ports.find_free_router_port(cluster, router)) == router.own_port
    ):
        return cluster
    relay = router.relay.model_copy(update={"router_port": port})
    return cluster.model_copy(update={"router": router.with_relay(relay)})


def _find_contradictions(cluster: Cluster) -> Iterator[KeyProblem]:
    for check in (_check_names, _check_nodes, _check_etcd, _check_datasystem):
        yield from check(cluster)
    yield from _check_router(cluster)
    yield from _check_services(cluster)
    yield from _check_warn_only(cluster)
    if cluster.notify:
        yield from find_receiver_problems(cluster.notify)
        yield from _check_names_exist(("notify", "nodes"), "node", cluster.notify.nodes, cluster.nodes)
    yield from _find_spare_problems(cluster)
    yield from group_problems.find_member_problems(cluster)
    for name, group in cluster.groups.items():
        yield from _check_group(cluster, name, group)
    yield from _check_vllm_port(cluster)


def _check_names(cluster: Cluster) -> Iterator[KeyProblem]:
    reserved_names = {
        "group": cluster.groups.keys() & _RESERVED_GROUPS,
        "node": cluster.nodes.keys() & RESERVED_NAMES,
    }
    for kind, names in reserved_names.items():
        for name in names:
            yield (f"{kind}s", name), f"{name} is reserved; give the {kind} a different name"
    # `yrnode stop NAME` could mean both, and their requests would have the same key in etcd.
    for name in cluster.groups.keys() & cluster.nodes.keys():
        yield ("groups", name), f"a node has the name {name} too; rename one of them"
    for key, check in cluster.checks.items():
        if check.stall_timeout is not None and not key.startswith("rank."):
            yield ("checks", key, "stall_timeout"), "only rank checks support it; remove it"


def _check_warn_only(cluster: Cluster) -> Iterator[KeyProblem]:
    known = dict.fromkeys(list_reducible_names(cluster.groups, cluster.services))
    for index, name in enumerate(cluster.warn_only):
        if name in PROTECTIVE:
            yield ("warn_only", index), f"the check {name!r} protects data or security, and always blocks; remove it"
        elif name not in known:
            yield ("warn_only", index), f"no check with the name {name!r} can block; {suggest_word(name, known)}"


def _check_nodes(cluster: Cluster) -> Iterator[KeyProblem]:
    owners: dict[str, str] = {}
    loopback = {name for name, node in cluster.nodes.items() if IPv4Address(node.address).is_loopback}
    run_dirs: dict[KeyPath, Path | None] = {("run_dir",): cluster.run_dir}
    for name, node in cluster.nodes.items():
        run_dirs["nodes", name, "run_dir"] = node.run_dir
        first = owners.setdefault(node.address, name)
        if first != name:
            yield ("nodes", name, "address"), f"{node.address} is {first}'s address; give each node its own"
        if name in loopback and len(loopback) < len(cluster.nodes):
            text = f"other nodes cannot reach {node.address}; use the address of its network interface"
            yield ("nodes", name, "address"), text
    for path, run_dir in run_dirs.items():
        if run_dir and len(str(run_dir / "yrnode.sock").encode()) > MAX_SOCKET_PATH_BYTES:
            text = f"use a path of at most {MAX_SOCKET_PATH_BYTES - 12} bytes"
            yield path, f"{run_dir} is too long for a socket in it; {text}"


def _check_vllm_port(cluster: Cluster) -> Iterator[KeyProblem]:
    for path, env in list_env_tables(cluster):
        value = env.get("VLLM_PORT")
        # The value of another variable is known only on the host.
        if value is not None and "${" not in value and not value.isdecimal():
            yield (*path, "VLLM_PORT"), f'"{value}" is not a port, and vLLM rejects it; use a number or remove it'


def _check_etcd(cluster: Cluster) -> Iterator[KeyProblem]:
    etcd = cluster.etcd
    if etcd.nodes and etcd.external:
        yield ("etcd", "external"), "etcd is either on nodes or external; remove one of the two"
    yield from _check_node_list(("etcd", "nodes"), etcd.nodes, cluster)
    if etcd.nodes and len(etcd.nodes) not in (1, 3, 5):
        yield ("etcd", "nodes"), f"a majority needs an odd number of nodes, not {len(etcd.nodes)}; list 1, 3 or 5"
    if etcd.tls:
        for index, url in enumerate(etcd.external):
            if url.startswith("http://"):
                yield (
                    ("etcd", "external", index),
                    f"{url} does not use TLS, but tls is set; use https:// or remove tls",
                )
        if bool(etcd.tls.cert) != bool(etcd.tls.key):
            yield ("etcd", "tls"), "cert and key belong together; set both"
        if not etcd.tls.cert and layout.list_etcd_nodes(cluster):
            yield ("etcd", "tls"), "etcd needs a certificate to serve TLS; set cert and key"
    if etcd.external:
        if etcd.args:
            yield ("etcd", "args"), "yrnode does not start an external etcd; give it its flags where it is started"
        if etcd.user:
            yield ("etcd", "user"), "yrnode does not start an external etcd; remove it"
    for flag, value in etcd.args.items():
        if flag in _ETCD_FLAGS:
            yield ("etcd", "args", flag), _ETCD_FLAGS[flag]
        elif flag == "quota-backend-bytes" and not (value.isdecimal() and int(value)):
            yield ("etcd", "args", flag), f"{value} is not a quota; use a number of bytes above 0"


def _check_datasystem(cluster: Cluster) -> Iterator[KeyProblem]:
    datasystem = cluster.datasystem
    for name, group in cluster.groups.items():
        store = group.kv_connector.ascend_store
        if store is not None and store.backend == "yuanrong" and not datasystem.enabled:
            text = "it needs the datasystem, which is disabled; remove it, or enable the datasystem"
            yield ("groups", name, "kv_connector", "ascend_store"), text
    if datasystem.node_dead_timeout <= datasystem.node_timeout:
        text = "must be longer than node_timeout"
        yield ("datasystem", "node_dead_timeout"), text
    if datasystem.cluster_name == "yrnode":
        yield ("datasystem", "cluster_name"), "yrnode's own keys begin with it; use a different name"
    if f"{datasystem.cluster_name}/".startswith(ETCD_TABLES):
        yield ("datasystem", "cluster_name"), "the datasystem has keys of this name; use a different name"
    for flag in datasystem.args.keys() & _WORKER_FLAGS.keys():
        yield ("datasystem", "args", flag), _WORKER_FLAGS[flag]


def _check_group(cluster: Cluster, name: str, group: Group) -> Iterator[KeyProblem]:
    path: KeyPath = ("groups", name)
    for key, nodes in (("ranks", group.ranks), ("devices", group.devices), ("nodes", group.nodes)):
        for node in nodes:
            if node not in cluster.nodes:
                yield (*path, key, node), f"there is no node {node}; {suggest_word(node, cluster.nodes)}"
            elif node not in group.ranks:
                yield (*path, key, node), f"{node} has no rank of this group; add it to ranks or remove it"
    if not any(group.ranks.values()):
        yield (*path, "ranks"), "the group has no rank; add a node and its number of ranks, n0: 1"
        return
    if part_problems := list(group_problems.find_part_problems(name, group)):
        yield from part_problems
        return
    yield from group_problems.find_per_rank_problems(name, group)
    width = layout.get_devices_per_part(group)
    for node, devices in group.devices.items():
        count = group.ranks.get(node, 0) * width
        if count and len(devices) != count:
            sizes = f"groups.{name}.ranks.{node} times {width} each (tensor_parallel) is {count}"
            yield (*path, "devices", node), f"it lists {len(devices)}, but {sizes}; the numbers must match"
    yield from find_peer_problems(cluster, name, group)
    yield from kv_connectors.find_connector_problems(cluster, name, group)
    yield from _check_names_exist((*path, "restart_with"), "group", group.restart_with, cluster.groups)
    if name in group.restart_with:
        yield (*path, "restart_with", group.restart_with.index(name)), "the group names itself; remove it"
    variables = {variable for part in group.list_settings() for variable in part.env}
    for index, variable in enumerate(group.unset):
        if variable in variables:
            yield (*path, "unset", index), f"{variable} is set in this group's env too; keep one of the two"
    yield from _check_args(path, group)


def _check_args(path: KeyPath, group: Group) -> Iterator[KeyProblem]:
    """Find flags of `vllm serve` that contradict a key of the group or its mode."""
    has_connector = group.kv_connector.mooncake or group.kv_connector.ascend_store
    for table, args in list_arg_tables(path, group):
        for flag, value in args.items():
            key = _VLLM_FLAGS.get(flag)
            expected = layout_flags.get_assumed(group, flag) if key else None
            if key == "port" and args is not group.args:
                rank = table[3] if table[2] == "per_rank" else "RANK"
                yield (*table, flag), f"{_OWN_KEY} per_rank.{rank}.port"
            elif key and (expected is None or str(value) != str(expected)):
                rest = "" if args is group.args else ", which applies to all its ranks"
                yield (*table, flag), f"{_OWN_KEY} {key} of the group{rest}"
            if has_connector and flag.partition(".")[0] == kv_connectors.KV_TRANSFER_KEY:
                yield (*table, flag), "kv_connector sets it; keep one of the two"
        if group.mode != "external":
            yield from _check_headless_args(table, group, args)


def _check_headless_args(path: KeyPath, group: Group, args: Mapping[str, object]) -> Iterator[KeyProblem]:
    for flag in _NOT_HEADLESS:
        if args.get(flag, False) is False:
            continue
        if flag == "data-parallel-hybrid-lb":
            yield (*path, flag), f"{_OWN_KEY} mode: hybrid, and remove it"
        else:
            yield (*path, flag), "it needs a server for each rank; remove it, or set mode: external"
    if args.get("data-parallel-backend") == "ray":
        yield (*path, "data-parallel-backend"), "ray starts the other ranks itself; remove it"
    is_headless = group.mode == "headless" and path[2] == "nodes" and path[3] != layout.get_head_node(group)
    if "api-server-count" in args and is_headless:
        yield (*path, "api-server-count"), f"the server on {path[3]} is headless; remove it"


def _check_router(cluster: Cluster) -> Iterator[KeyProblem]:
    router = cluster.router
    if router is None:
        return
    if (router.node is None) == (not router.nodes):
        yield ("router",), "exactly one of node and nodes must be set"
    yield from _check_node_list(("router", "nodes"), router.nodes, cluster)
    if router.node is not None and router.node not in cluster.nodes:
        yield ("router", "node"), f"there is no node {router.node}; {suggest_word(router.node, cluster.nodes)}"
    yield from find_router_problems(cluster, router)


def _check_services(cluster: Cluster) -> Iterator[KeyProblem]:
    for name, service in cluster.services.items():
        # Dots separate the parts of a changed key.
        if "." in name:
            yield ("services", name), "the name of a service cannot have a dot; use - or _"
        if name_service(name) == KEEPALIVED:
            yield ("services", name), f"{name} is the service of router.address; give this one another name"
        yield from _check_node_list(("services", name, "nodes"), service.nodes, cluster)
        yield from _check_names_exist(("services", name, "needed_by"), "group", service.needed_by, cluster.groups)
        host = urlsplit(service.check or "").hostname
        addresses = {cluster.nodes[node].address for node in service.nodes if node in cluster.nodes}
        if host not in (None, ADDRESS_PLACEHOLDER) and not IPv4Address(host).is_loopback and addresses - {host}:
            yield ("services", name, "check"), f"{host} is not the address of each of its nodes; use <address>"


def _find_spare_problems(cluster: Cluster) -> Iterator[KeyProblem]:
    roles = {f"groups.{name}.ranks": tuple(group.ranks) for name, group in cluster.groups.items()}
    roles |= {f"services.{name}.nodes": service.nodes for name, service in cluster.services.items()}
    roles["router"] = cluster.router.all_nodes if cluster.router else ()
    roles["etcd.nodes"] = cluster.etcd.nodes
    keys = {node: key for key, nodes in reversed(roles.items()) for node in nodes}
    for node, count in Counter(cluster.spares.nodes).items():
        if node not in cluster.nodes:
            yield ("spares",), f"there is no node {node}; {suggest_word(node, cluster.nodes)}"
        elif count > 1:
            yield ("spares",), f"{node} is listed twice; list each node once"
        elif key := keys.get(node):
            yield ("spares",), f"{node} is in {key}, and a spare has no role; remove it from one of the two"
        elif node in layout.list_etcd_nodes(cluster):
            yield ("spares",), f"{node} runs etcd, because it is the first node; set etcd.nodes"


def _find_device_overlaps(cluster: Cluster) -> Iterator[KeyProblem]:
    for node in cluster.nodes:
        owners: dict[int, str] = {}
        for name, group in layout.list_node_groups(cluster, node).items():
            devices = layout.list_node_devices(group, node)
            shared = min(owners.keys() & devices, default=None)
            if shared is not None:
                owner = f"group {owners[shared]} (groups.{owners[shared]}.devices.{node})"
                text = f"device {shared} of {node} is used by {owner} too; set devices for both groups"
                yield ("groups", name, "devices", node), text
            owners |= {device: name for device in devices if device not in owners}


def _check_node_list(path: KeyPath, nodes: tuple[str, ...], cluster: Cluster) -> Iterator[KeyProblem]:
    yield from _check_names_exist(path, "node", nodes, cluster.nodes)
    for node, count in Counter(nodes).items():
        if count > 1:
            yield path, f"{node} is listed twice; list each node once"


def _check_names_exist(path: KeyPath, kind: str, names: Iterable[str], known: Iterable[str]) -> Iterator[KeyProblem]:
    for index, name in enumerate(names):
        if name not in known:
            yield (*path, index), f"there is no {kind} {name}; {suggest_word(name, known)}"
