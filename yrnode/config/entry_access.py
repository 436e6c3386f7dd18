"""When an entry stays without a guard, and the texts with which `yrnode check` and the status warn of that."""

from collections.abc import Iterable

from yrnode.config.cluster import Cluster

OPEN_ENTRY = (
    "the endpoint is not authenticated: any client can use all router paths, including those that add a backend"
)
CLOSING = "set router.guard to true, and roll it out"


def guards_first_router(cluster: Cluster) -> bool:
    """Return the default of `router.guard` for a cluster that has had no router.

    A relay that the file does not name demands no key that the router alone would not demand.
    """
    router = cluster.router
    return not (router and router.has_added_relay and router.has_own_keys)


def inherit_guard(in_use: Iterable[Cluster], new: Cluster, *, was_default: bool) -> bool:
    """Return the default of `router.guard` for a new revision. It never locks out the clients of an open entry."""
    routers = [cluster.router for cluster in in_use if cluster.router is not None]
    if not routers:
        return guards_first_router(new)
    has_relay = new.router is not None and new.router.relay is not None
    gets_first_relay = has_relay and all(router.relay is None for router in routers)
    return was_default and not gets_first_relay
