"""What another router than the relay mishandles with prefill and decode, and the warning of that."""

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
    "without a relay, a request fails if it has several prompts, if its KV transfer fails, "
    "or if the recompute scheduler preempts it"
)
BARE_PROXY_ADVICE = ADD_RELAY
_RECOMPUTE_SCHEDULER = re.compile(r'"recompute_scheduler_enable": "?(true|1)', re.IGNORECASE)
"""At any depth, because its place in `additional-config` differs between releases."""


@derive_once
def find_proxy_hazards(cluster: Cluster) -> ProxyHazards:
    router = cluster.router
    if router is None or not router.decode:
        return ProxyHazards()
    return ProxyHazards(
        lacks_relay=router.relay is None and router.kind == "command",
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
