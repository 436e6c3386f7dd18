"""Find the members of etcd whose version can lose data. They are only shown."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_etcd_client_urls
from yrnode.node.state import NodeState
from yrnode.programs.etcd.preflight_version import can_lose_data
from yrnode.store.etcd_member import EtcdMemberClient

log = logging.getLogger("yrnode.node")

PERIOD_S = 5.0
SETTLED_PERIOD_S = 60.0
"""The period while all members are known to have a good version."""


async def watch_versions(state: NodeState, client: EtcdMemberClient, get_cluster: Callable[[], Cluster]) -> None:
    """Read the members' versions regularly, and record those that can lose data.

    A single member has no other one from which it could differ. One that does not respond keeps its version.
    """
    versions: dict[str, str] = {}
    while True:
        urls = get_etcd_client_urls(get_cluster())
        if len(urls) == 1:
            urls = {}
        answers = zip(urls, await asyncio.gather(*map(client.read_versions, urls.values())), strict=True)
        versions = {node: answer.member or versions.get(node, "") for node, answer in answers}
        lossy = {node: version for node, version in versions.items() if can_lose_data(version)}
        for node in sorted(lossy.keys() - state.lossy_etcd_members.keys()):
            message = "etcd on %s is %s, which can lose committed data; install the latest 3.5"
            log.warning(message, node, lossy[node])
        state.lossy_etcd_members = lossy
        is_settled = versions and all(versions.values()) and not lossy
        await asyncio.sleep(SETTLED_PERIOD_S if is_settled else PERIOD_S)
