"""List the daemons, ranks and routers for Prometheus's HTTP service discovery."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from yrnode.api.traffic import list_later_groups
from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.programs.router.router_spec import find_metrics_address
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_groups

if TYPE_CHECKING:
    from yrnode.interface.traffic import ScrapeTargetJson

_ALL_INTERFACES = ("0.0.0.0", "::")  # noqa: S104  not a listener


def list_scrape_targets(cluster: Cluster, nodes: Collection[str], local_node: str) -> Iterator[ScrapeTargetJson]:
    """Yield a target for each server, also one that is down, so that `up` shows it.

    `nodes`: those in use. The running revisions may still name a node that has been removed.
    `local_node`: the node that Prometheus runs on, if any.
    """
    for text, labels in _list_servers(cluster, nodes):
        url = urlsplit(text)
        address = cluster.nodes[labels["node"]].address
        is_local = labels["node"] == local_node or (local_node and layout.is_loopback(address))
        if url.scheme in ("http", "https") and (is_local or not layout.is_loopback(url.hostname or "")):
            target = f"{address}:{url.port}" if url.hostname in _ALL_INTERFACES else url.netloc
            place = {"__scheme__": url.scheme, "__metrics_path__": f"{url.path}/metrics"}
            yield {"targets": [target], "labels": labels | place}


def _list_servers(cluster: Cluster, nodes: Collection[str]) -> Iterator[tuple[str, dict[str, str]]]:
    for node in (node for node in cluster.nodes if node in nodes):
        yield f"http://{layout.get_api_settings(cluster, node).listen}", {"job": "yrnode", "node": node}
    for name in cluster.groups:
        role = "decode" if list_prefill_groups(cluster, name) else "regular"
        labels = {"job": "vllm", "group": name, "role": "prefill" if list_later_groups(cluster, name) else role}
        for backend in layout.list_group_backends(cluster, name):
            yield backend.url, labels | {"node": backend.node, "rank": backend.rank}
    if cluster.router and (address := find_metrics_address(cluster.router)):
        host, port = address
        for node in cluster.router.all_nodes:
            yield f"http://{f'[{host}]' if ':' in host else host}:{port}", {"job": "vllm-router", "node": node}
