"""Which prefill and decode groups work together: those that `peer` or the router connects."""

from collections.abc import Iterator

from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.group import Group
from yrnode.config.served_models import collect_served_names, divide_by_model
from yrnode.config.yaml import KeyProblem
from yrnode.model.derived import derive_once
from yrnode.model.grouping import group_pairs


def find_peer(cluster: Cluster, name: str) -> str | None:
    """Return the group whose sizes Mooncake gets as those of the other role."""
    return cluster.groups[name].peer or next(iter(list_routed_peers(cluster, name)), None)


@derive_once
def list_peers(cluster: Cluster, name: str) -> tuple[str, ...]:
    """List the decode groups of a prefill group, or the prefill groups of a decode group."""
    peers = (*_index_named_peers(cluster).get(name, ()), *list_routed_peers(cluster, name))
    return tuple(dict.fromkeys(filter(cluster.groups.__contains__, peers)))


@derive_once
def _index_named_peers(cluster: Cluster) -> dict[str, list[str]]:
    """Return each group's peers by the key `peer`. Either group may name the other."""
    named = [(name, group.peer) for name, group in cluster.groups.items() if group.peer is not None]
    return group_pairs(pair for one, other in named for pair in ((one, other), (other, one)))


@derive_once
def list_routed_peers(cluster: Cluster, name: str) -> tuple[str, ...]:
    """Return the router's groups of the other role. Of several models, those with the same one."""
    router = cluster.router
    if router is None or name not in (*router.prefill_groups, *router.decode_groups):
        return ()
    others = router.decode_groups if name in router.prefill_groups else router.prefill_groups
    return divide_by_model(cluster, others).get(collect_served_names(cluster.groups[name]), others)


def find_peer_problems(cluster: Cluster, name: str, group: Group) -> Iterator[KeyProblem]:
    path = ("groups", name, "peer") if group.peer else ("groups", name, "kv_connector", "mooncake")
    other = find_peer(cluster, name)
    peer = cluster.groups.get(other or "")
    if group.peer is None and group.kv_connector.mooncake is None:
        return
    if other is None:
        yield path, "Mooncake needs the other group's sizes; set peer: …"
    elif group.peer == name:
        yield path, "the group names itself; name the other group of the pair"
    elif peer is None:
        if group.peer is not None:
            yield path, f"there is no group {other}; {suggest_word(other, cluster.groups)}"
    elif peer.peer not in (None, name) and name not in list_routed_peers(cluster, other):
        yield path, f"{other} names {peer.peer} as its peer; let the two name each other"
    elif {group.role, peer.role} != {"producer", "consumer"}:
        yield path, f"one of {name} and {other} prefills and one decodes; set role: producer and role: consumer"
