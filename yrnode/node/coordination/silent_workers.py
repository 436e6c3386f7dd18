"""End the registration of a worker whose machine is silent, so that the other workers stop waiting for it."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_worker_address
from yrnode.node.state import NodeState
from yrnode.policy.components.cache import list_silent_workers
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.errors import StoreError
from yrnode.store.etcd import Store

log = logging.getLogger("yrnode.node")

PERIOD_S = 1.0


class SilentWorkers:
    """Revokes its lease, once in each absence of its node. A worker that still runs then registers again."""

    def __init__(self, store: Store, node_state: NodeState, get_cluster: Callable[[], Cluster]) -> None:
        self._store = store
        self._node_state = node_state
        self._get_cluster = get_cluster
        self._revoked: set[str] = set()

    def is_needed(self) -> bool:
        return bool(self._node_state.absent_nodes or self._revoked)

    async def revoke_leases(self) -> None:
        state = self._node_state
        self._revoked = {node for node in self._revoked if node not in state.cluster.nodes}
        for node in list_silent_workers(state.create_snapshot(time.monotonic())) if state.absent_nodes else ():
            if node not in self._revoked:
                with contextlib.suppress(StoreError):
                    await self._revoke_lease(node)
                    self._revoked.add(node)

    async def _revoke_lease(self, node: str) -> None:
        cluster = self._get_cluster()
        key = DatasystemKeys(cluster.datasystem.cluster_name).worker(get_worker_address(cluster, node))
        registration = await self._store.get(key)
        if registration is not None and registration.lease:
            await self._store.lease_revoke(registration.lease)
            log.info("worker on %s: deregistered, because its node does not answer", node)
