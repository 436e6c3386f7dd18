"""What another router than the relay mishandles with prefill and decode, and the warning of that."""

from yrnode.config.cluster import Cluster
from yrnode.config.relay import ADD_RELAY

BARE_PROXY = (
    "without a relay, a request fails if it has several prompts, if its KV transfer fails, "
    "or if the recompute scheduler preempts it"
)
BARE_PROXY_ADVICE = ADD_RELAY


def has_bare_proxy(cluster: Cluster) -> bool:
    """Whether a custom command calls prefill and decode, and the file gives it no relay."""
    router = cluster.router
    return router is not None and bool(router.decode) and router.relay is None and router.kind == "command"
