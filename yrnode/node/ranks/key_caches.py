"""Give this node's running ranks `share_prefix_cache`, and record which cannot separate the caches of API keys."""

from __future__ import annotations

from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.node.state import NodeState
from yrnode.programs.vllm.spec.key_caches import has_key_caches, is_api_server, write_sharing
from yrnode.util.threads import Lane

PERIOD_S = 1.0


class KeyCacheWatch:
    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._lane = Lane()

    async def update_ranks(self) -> None:
        revisions = self._state.revisions
        current = revisions.rendered.get(revisions.current)
        ranks = [view for view in self._state.components.values() if view.instance and is_api_server(view.spec)]
        if current is None or not ranks:
            return

        def update() -> list[bool]:
            for rank in ranks:
                write_sharing(rank.spec, is_shared=current.shares_prefix_cache)
            return [rank.state in PAST_STARTUP and not has_key_caches(rank.spec) for rank in ranks]

        for rank, is_lacking in zip(ranks, await self._lane.run(update), strict=True):
            self._state.record_key_caches(rank.name, rank.instance, is_lacking=is_lacking)
