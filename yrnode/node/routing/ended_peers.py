"""Write for each prefill rank of this node which decode ranks have ended, so that it can release their blocks."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.injected.middleware.switch import ENDED_PEERS_FILE
from yrnode.model.derived import derive_once
from yrnode.model.facts import ComponentView
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import RUNNING
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.policy.routing.ended_ranks import has_ended
from yrnode.programs.vllm.spec.decode_ranks import list_decode_groups
from yrnode.programs.vllm.spec.rank_packages import write_rank_file
from yrnode.util.failure_counts import FAILURES
from yrnode.util.threads import Lane

PERIOD_S = 0.5


class EndedPeers:
    """A list is written again in each period, because a rank ignores one that is older than the request."""

    def __init__(self, state: NodeState, get_cluster: Callable[[], Cluster]) -> None:
        self._state = state
        self._get_cluster = get_cluster
        self._lane = Lane()
        self._without_file: set[str] = set()

    def list_ranks(self) -> list[ComponentView]:
        return [rank for rank in self._state.components.values() if rank.spec.hands_off and rank.state in RUNNING]

    async def update_files(self) -> None:
        for rank in self.list_ranks():
            snapshot = self._state.create_snapshot(time.monotonic())
            urls = list_ended_peers(self._get_cluster(), rank.restart_unit, snapshot)
            if not urls and rank.name in self._without_file:
                continue
            self._without_file.discard(rank.name)
            with contextlib.suppress(OSError), FAILURES.attempt(f"write {ENDED_PEERS_FILE} of {rank.name}", OSError):
                await self._lane.run(_replace_list, rank.spec.working_dir / ENDED_PEERS_FILE, urls)
                if not urls:
                    self._without_file.add(rank.name)


def list_ended_peers(cluster: Cluster, prefill: str, snapshot: Snapshot) -> list[str]:
    """Return their URLs. `cluster`: with the revisions that run."""
    return [
        url
        for group in (list_decode_groups(cluster, prefill) if prefill in cluster.groups else ())
        for url, nodes in _collect_server_nodes(cluster, group).items()
        if has_ended(group, nodes, snapshot)
    ]


@derive_once
def _collect_server_nodes(cluster: Cluster, name: str) -> dict[str, list[str]]:
    """Return by the URL of each API server the nodes on which its engines have processes."""
    group = cluster.groups[name]
    return group_pairs(
        (layout.get_server_url(cluster, layout.find_api_server(group, server)), node)
        for server in layout.list_group_servers(name, group)
        for node in (layout.list_group_nodes(group) if layout.is_spread_by_ray(group) else (server.node,))
    )


def _replace_list(file: Path, urls: Sequence[str]) -> None:
    if not urls:
        file.unlink(missing_ok=True)
        return
    # A part of a line could be the URL of another rank.
    draft = file.with_suffix(".new")
    write_rank_file(draft, "".join(f"{url}\n" for url in urls))
    draft.replace(file)
