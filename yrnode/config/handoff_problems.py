"""Find the prefill and decode groups that `kind: relay`, or any router, cannot connect."""

from collections.abc import Iterator

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import LEASE_KEY, Connector, describe_lease, list_connectors
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_distinct_servers
from yrnode.config.peers import list_peers, list_routed_peers
from yrnode.config.router import Router
from yrnode.config.served_models import list_request_names
from yrnode.config.yaml import KeyProblem
from yrnode.relay.protocol.messages import ANY_MODEL


def find_handoff_problem(cluster: Cluster, router: Router) -> KeyProblem | None:
    """Return only the first one, because all groups usually have the same."""
    return next(_check_connectors(cluster, router), None) or next(_check_names(cluster, router), None)


def find_lease_differences(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find the groups with another lease than a peer. They get a warning, because it depends on the release."""
    paired = (name for name in cluster.groups if list_peers(cluster, name))
    leases = {name: describe_lease(_list_written_connectors(cluster.groups[name])) for name in paired}
    for name in filter(leases.get, leases):
        if other := next((peer for peer in list_peers(cluster, name) if leases.get(peer) != leases[name]), None):
            text = f"its {LEASE_KEY} differs from that of groups.{other}, which crashes decode; use the same in both"
            yield ("groups", name), text


def _check_connectors(cluster: Cluster, router: Router) -> Iterator[KeyProblem]:
    for name in (*router.prefill_groups, *router.decode_groups):
        for connector in _list_written_connectors(cluster.groups[name]):
            if connector.own_proxy:
                yield ("router", "kind"), _describe_refusal(name, connector)


def _describe_refusal(group: str, connector: Connector) -> str:
    problem = f"relay cannot connect {connector.name} of {group}"
    if connector.own_proxy == "ascend-proxy":
        return f"{problem}, whose transfers it cannot observe; set kind: ascend-proxy and its script"
    if connector.needs_layerwise_proxy:
        return f"{problem}, which pushes blocks layer by layer; set kind: layerwise-proxy and its script"
    return f"{problem}, which has a protocol of its own; set kind: command, with that connector's proxy as argv"


def _list_written_connectors(group: Group) -> Iterator[Connector]:
    if mooncake := group.kv_connector.mooncake:
        yield Connector(mooncake.connector, f"kv_{group.role}", mooncake.extra)
    for server in list_distinct_servers(group):
        flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
        yield from list_connectors(flags.get(KV_TRANSFER_KEY))


def _check_names(cluster: Cluster, router: Router) -> Iterator[KeyProblem]:
    """Yield a problem if prefill and decode share no model name, because both get the client's body."""
    for decode in router.decode_groups:
        prefill = list_routed_peers(cluster, decode)[0]
        own, theirs = (set(list_request_names(cluster, cluster.groups[name])) for name in (decode, prefill))
        if ANY_MODEL not in own | theirs and own.isdisjoint(theirs):
            text = (
                f"{decode} and {prefill} differ in served-model-name; use the same value in the args of both groups"
            )
            yield ("router", "decode"), text
