"""When another router than the relay can give wrong responses with prefill and decode, and the warnings of that."""

import json
import re

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import list_distinct_servers
from yrnode.config.relay import ADD_RELAY
from yrnode.model.derived import derive_once
from yrnode.model.rendered import ProxyHazards

BARE_PROXY = (
    "without a relay, the router can give wrong responses with status 200: to a request with several prompts, "
    "and after a preemption by the recompute scheduler"
)
BARE_PROXY_ADVICE = ADD_RELAY
LAYERWISE_PROXY = "the layerwise proxy gives a wrong response with status 200 after a preemption on {groups}"
LAYERWISE_PROXY_ADVICE = "a relay cannot prevent that, so turn off recompute_scheduler_enable"
_RECOMPUTE_SCHEDULER = re.compile(r'"recompute_scheduler_enable": "?(true|1)', re.IGNORECASE)
"""At any depth, because its place in `additional-config` differs between releases."""


@derive_once
def find_proxy_hazards(cluster: Cluster) -> ProxyHazards:
    router = cluster.router
    if router is None or not router.decode:
        return ProxyHazards()
    return ProxyHazards(
        lacks_relay=router.relay is None and router.kind == "command",
        is_layerwise=router.kind == "layerwise-proxy",
        recomputing_groups=tuple(
            name for name in router.decode_groups if _has_recompute_scheduler(cluster.groups[name])
        ),
    )


def _has_recompute_scheduler(group: Group) -> bool:
    for server in list_distinct_servers(group):
        flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
        if _RECOMPUTE_SCHEDULER.search(json.dumps(flags.get("additional-config"))):
            return True
    return False
