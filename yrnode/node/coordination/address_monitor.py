"""Check this node's address regularly, and keep a daemon off the network whose address belongs to another machine.

One packet from a second machine would divert the real node's traffic. Its lease would expire, and the second machine
would get its name. A daemon that has adopted running components is the real one, so it only reports the conflict.
So does one with this check under `warn_only`.
"""

from __future__ import annotations

import asyncio

from yrnode.config.cluster import Cluster
from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckStatus
from yrnode.node import background
from yrnode.node.node_checks import record_node_check
from yrnode.node.state import NodeState
from yrnode.programs.base.checks.address import check_address
from yrnode.store.etcd import Store
from yrnode.telemetry.events import EventLog

PERIOD_S = 15.0


def start_address_checks(cluster: Cluster, store: Store, state: NodeState, events: EventLog) -> asyncio.Task[None]:
    """Start the task that checks this node's address.

    Must be called after the components were adopted, and before the first request to etcd.
    """

    async def check_regularly() -> None:
        while True:
            result = await asyncio.to_thread(check_address, cluster, state.node_name)
            record_node_check(state, events, "address", result, Reason.NODE_CONFLICT)
            if result.status is not CheckStatus.FAIL or "address" in cluster.warn_only:
                _allow_address(store, state, True)
            await asyncio.sleep(PERIOD_S)

    _allow_address(store, state, any(component.pid for component in state.components.values()))
    return background.start_task("address", check_regularly)


def _allow_address(store: Store, state: NodeState, is_allowed: bool) -> None:
    state.may_use_address = is_allowed
    store.set_suspended(not is_allowed)
    state.wake.set()
