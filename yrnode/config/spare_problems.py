"""Find spares that have a role."""

from collections import Counter
from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.yaml import KeyProblem


def find_spare_problems(cluster: Cluster) -> Iterator[KeyProblem]:
    roles = {f"groups.{name}.ranks": tuple(group.ranks) for name, group in cluster.groups.items()}
    roles |= {f"services.{name}.nodes": service.nodes for name, service in cluster.services.items()}
    roles["router"] = cluster.router.all_nodes if cluster.router else ()
    roles["etcd.nodes"] = cluster.etcd.nodes
    keys = {node: key for key, nodes in reversed(roles.items()) for node in nodes}
    for node, count in Counter(cluster.spares.nodes).items():
        if node not in cluster.nodes:
            yield ("spares",), f"there is no node {node}; {suggest_word(node, cluster.nodes)}"
        elif count > 1:
            yield ("spares",), f"{node} is named twice; name each node once"
        elif key := keys.get(node):
            yield ("spares",), f"{node} is in {key}, and a spare has no role; remove it from one of the two"
        elif node in layout.list_etcd_nodes(cluster):
            yield ("spares",), f"{node} runs etcd, because it is the first node; write etcd.nodes"
