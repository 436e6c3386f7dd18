"""The roles of the nodes in a cluster file."""

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.routed_groups import build_router_layout
from yrnode.model.layout import name_service
from yrnode.model.roles import Roles


def build_roles(cluster: Cluster) -> Roles:
    return Roles(
        nodes=tuple(cluster.nodes),
        etcd=layout.list_etcd_nodes(cluster),
        router=build_router_layout(cluster),
        groups={name: layout.list_group_nodes(group) for name, group in cluster.groups.items()},
        services={name_service(key): service.nodes for key, service in cluster.services.items() if service.needed_by},
    )
