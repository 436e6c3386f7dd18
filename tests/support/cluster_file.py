"""Cluster files for tests, as data. They have the fake vLLM, free ports, and a cache only on request."""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Mapping
from typing import Any

from ruamel.yaml import YAML

from tests.support.ports import allocate_ports

Changes = Mapping[str | tuple[str, ...], Any]
"""New values by path, such as "groups.serve.port". A path is a tuple if one of its keys has a dot."""
REMOVED = object()
"""As a new value, it removes the key."""

STORE = {"ascend_store": {}}
"""The `kv_connector` of a group that uses the cache."""
SMALL_WORKER = {
    "shared_memory": "256MB",
    "node_timeout": "5s",
    "node_dead_timeout": "10s",
    # vLLM does not use a worker's stream cache, whose threads take two thirds of its idle CPU time.
    "args": {"sc_regular_socket_num": 0, "sc_stream_socket_num": 0},
}
DEFAULT_WORKER_TIMES = {"datasystem.node_timeout": REMOVED, "datasystem.node_dead_timeout": REMOVED}
"""Changes for several workers, so that a busy machine does not cost one of them its place in the ring."""
DEFAULT_SECURITY = {"network.trusted": REMOVED}
"""Changes that give etcd its default certificates. Several nodes then need `yrnode certs --install`."""
NO_KEY = {"generate_api_key": False}
"""Changes for a cluster beyond loopback whose clients send no API key."""
NO_FILTER = {"network.filter": False}
"""Changes for a cluster beyond loopback that needs no nftables."""
NO_PROBES = {"rank.answers": {"mode": "off"}, "rank.speed": {"mode": "off"}}
"""The `checks` of a test that takes the requests or tokens of a rank for its own."""
RARE_TESTS = {"rank.canary": {"period": "30m"}, "rank.cache": {"period": "30m"}, **NO_PROBES}
"""The same, if the engines must be idle: those that step notice the exit of another one, and exit too."""
REMOTE_CLUSTER = """\
cluster: c
nodes:
  n0: {address: 192.0.2.1, ssh: npu1}
etcd: {nodes: [n0], tls: /etc/yrnode/tls}
datasystem: false
groups:
  serve: {model: /models/m, ranks: {n0: 1}}
"""
"""With certificates, and a host that does not exist."""


class ClusterFile(dict):
    """The keys of a cluster file. `str()` gives its text."""

    @classmethod
    def parse(cls, text: str) -> ClusterFile:
        return cls(YAML(typ="safe").load(text))

    def changed(self, changes: Changes) -> ClusterFile:
        """Return a copy with these values. Mappings that a path lacks are created."""
        copy = ClusterFile(_copy_as_plain_data(self))
        for path, value in changes.items():
            *parents, key = path.split(".") if isinstance(path, str) else path
            mapping = copy
            for parent in parents:
                mapping = mapping.setdefault(parent, {})
            if value is REMOVED:
                del mapping[key]
            else:
                mapping[key] = _copy_as_plain_data(value)
        return copy

    def for_earlier_release(self) -> ClusterFile:
        """Return a copy without the keys of tests that yrnode 0.7.0 and earlier releases reject."""
        copy = self.changed({})
        copy.pop("generate_api_key", None)
        (copy.get("datasystem") or {}).pop("coordinator_port", None)
        copy.get("network", {}).pop("filter", None)
        return copy

    def __str__(self) -> str:
        yaml = YAML(typ="safe")
        yaml.sort_base_mapping_type_on_output = False
        yaml.width = 4096
        text = io.StringIO()
        yaml.dump(_copy_as_plain_data(self), text)
        return text.getvalue()


def _copy_as_plain_data(value: Any) -> Any:
    """Paths become strings, and no two places share an object, for which YAML would get an anchor."""
    return json.loads(json.dumps(value, default=os.fspath))


def address(i: int) -> str:
    return f"127.0.0.{i + 2}"


def name_nodes(count: int) -> list[str]:
    return [f"n{i}" for i in range(count)]


def free_everywhere(nodes: int, width: int = 1) -> int:
    """The first of `width` consecutive ports that are free on every node's address."""
    return allocate_ports(width, [address(i) for i in range(nodes)])


def fake_group(
    ranks: Mapping[str, int], port: int, *, cache: bool = False, args: Mapping[str, Any] | None = None, **keys: Any
) -> dict[str, Any]:
    """A group that serves the model "demo". `ranks`: their number on each node."""
    group = {"ranks": ranks, "port": port, "model": "demo", "args": {"served-model-name": "demo", **(args or {})}}
    if cache:
        group["kv_connector"] = STORE
    return group | keys


def cluster_file(
    nodes: int,
    *,
    ranks: int = 1,
    cache: bool = False,
    args: Mapping[str, Any] | None = None,
    at: Callable[[int], str] = address,
    first: int = 0,
    **keys: Any,
) -> ClusterFile:
    """The nodes n0, n1, … with etcd on n0, and `ranks` of the group serve on each.

    `args` are further flags of that group. `at` gives each node's address. `keys` are set at the top of the file.
    From the port `first` on, etcd gets two ports, the worker and the API one each, and the ranks the rest.
    The network is trusted, so that tests can use etcd without certificates; see `DEFAULT_SECURITY`.
    """
    first = first or free_everywhere(nodes, 4 + ranks)
    client, peer, worker, api, rank = range(first, first + 5)
    names = name_nodes(nodes)
    file = ClusterFile(
        cluster=f"c{os.getpid()}",
        nodes={name: {"address": at(i), **_own_keys(f"{at(i)}:{api}", f"./{name}")} for i, name in enumerate(names)},
        bin={"vllm": ["python", "-m", "yrnode.fake_vllm"]},
        etcd={"nodes": ["n0"], "client_port": client, "peer_port": peer},
        network={"trusted": True},
        datasystem={"port": worker, "coordinator_port": free_everywhere(nodes), **SMALL_WORKER} if cache else False,
        groups={"serve": fake_group(dict.fromkeys(names, ranks), rank, cache=cache, args=args)},
    )
    return file.changed(({} if at(0).startswith("127.") else NO_KEY | NO_FILTER) | keys)


def node_file(
    ranks: int = 2, *, cache: bool = False, args: Mapping[str, Any] | None = None, **keys: Any
) -> ClusterFile:
    """The same for a single node on 127.0.0.1, whose API and directories are at the top of the file."""
    first = allocate_ports(4 + max(ranks, 2))
    file = cluster_file(1, ranks=ranks, cache=cache, args=args, at=lambda _: "127.0.0.1", first=first)
    own = _own_keys(file["nodes"]["n0"]["api"]["listen"], ".")
    return file.changed({"cluster": f"t{os.getpid()}", "nodes.n0": {"address": "127.0.0.1"}, **own, **keys})


def _own_keys(listen: str, directory: str) -> dict[str, Any]:
    """What nodes on one host cannot share."""
    return {"api": {"listen": listen}, **{f"{kind}_dir": f"{directory}/{kind}" for kind in ("state", "run", "log")}}
