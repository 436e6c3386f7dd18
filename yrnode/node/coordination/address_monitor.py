"""Check this node's address regularly, and keep a daemon off the network whose address belongs to another machine.

One packet from a second machine would divert the real node's traffic. Its lease would expire, and the second machine
would get its name. A daemon that has adopted running components is the real one, so it only reports the conflict.
"""

from __future__ import annotations

import asyncio

from yrnode.config.cluster import Cluster
from yrnode.model.check_result import CheckStatus
from yrnode.node.node_checks import record_node_check
from yrnode.node.state import NodeState
from yrnode.programs.base.checks.address import check_address
from yrnode.store.etcd import Store
from yrnode.telemetry.events import EventLog

PERIOD_S = 15.0


class AddressMonitor:
    """Must be created after the components were adopted, and before the first request to etcd."""

    def __init__(self, cluster: Cluster, store: Store, node_state: NodeState, events: EventLog) -> None:
        self._cluster = cluster
        self._store = store
        self._node_state = node_state
        self._events = events
        self._allow_address(any(component.pid for component in node_state.components.values()))

    async def run(self) -> None:
        while True:
            result = await asyncio.to_thread(check_address, self._cluster, self._node_state.node_name)
            record_node_check(self._node_state, self._events, "address", result)
            if result.status is not CheckStatus.FAIL:
                self._allow_address(True)
            await asyncio.sleep(PERIOD_S)

    def _allow_address(self, is_allowed: bool) -> None:
        self._node_state.may_use_address = is_allowed
        self._store.set_suspended(not is_allowed)
        self._node_state.wake.set()
