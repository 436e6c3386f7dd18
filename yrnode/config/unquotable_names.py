"""Find the paths and interfaces that the files of keepalived and nftables cannot express."""

import re
from collections.abc import Iterator

from yrnode.config.cluster import Cluster
from yrnode.config.yaml import KeyProblem

_NOT_IN_QUOTES = re.compile(r'["\x00-\x1f]|\$\{_|\$_\w+ ')
"""Neither program has an escape for these. keepalived replaces its own variables, whose names begin with `_`."""
_NOT_IN_INTERFACE = re.compile(rf"{_NOT_IN_QUOTES.pattern}|[*\\]$")
"""For nftables, a last `*` is a wildcard. A last backslash would stand before the closing quote."""


def find_unquotable_names(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find them on all nodes that may get `router.address`."""
    router = cluster.router
    if router and router.address:
        for node in (*router.nodes, *cluster.spares.nodes):
            if node in cluster.nodes:
                yield from find_unquotable_on_node(cluster, node, cluster.nodes[node].nic or "")


def find_unquotable_on_node(cluster: Cluster, node: str, nic: str) -> Iterator[KeyProblem]:
    own_dir = cluster.nodes[node].run_dir
    if found := _NOT_IN_QUOTES.search(str(own_dir or cluster.run_dir)):
        yield ("nodes", node, "run_dir") if own_dir else ("run_dir",), _describe_part(found[0])
    if found := _NOT_IN_INTERFACE.search(nic):
        yield ("nodes", node, "nic"), _describe_part(found[0])


def _describe_part(part: str) -> str:
    return f"it has {part!r}, which the files for router.address cannot express; use a name without it"
