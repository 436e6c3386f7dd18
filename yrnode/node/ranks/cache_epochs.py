"""Give the running ranks of this node the epoch of their cached blocks (`policy/ranks/cache_epochs.py`)."""

from __future__ import annotations

import time

from yrnode.model.lifecycle import PAST_STARTUP, ComponentState
from yrnode.node.state import NodeState
from yrnode.policy.ranks.cache_epochs import choose_epochs
from yrnode.programs.vllm.spec.cache_breaker import write_epoch
from yrnode.util.threads import Lane

PERIOD_S = 1.0
_USING_CACHE = (ComponentState.STARTING, *PAST_STARTUP)
"""A rank that stops keeps its epoch, because it may be the collapsed one."""


class EpochWriter:
    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._lane = Lane()

    async def write_epochs(self) -> None:
        ranks = [
            view for view in self._state.components.values() if view.spec.cache_plugin and view.state in _USING_CACHE
        ]
        if not ranks:
            return
        snapshot = self._state.create_snapshot(time.monotonic())
        # Without the other groups' records, an epoch would return to an earlier value.
        if not snapshot.cluster_synced:
            return
        epochs = choose_epochs({rank.restart_unit for rank in ranks}, snapshot)

        def write() -> None:
            for rank in ranks:
                if rank.restart_unit in epochs:
                    write_epoch(rank.spec, epochs[rank.restart_unit])

        await self._lane.run(write)
