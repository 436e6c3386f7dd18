"""The worker starts when there is memory for it, keeps no dead connection to etcd, and does not delay a new ring."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from dataclasses import replace

from yrnode.model.cause import Cause
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.spec import ComponentSpec
from yrnode.policy.components.cache import is_stopping_for_new_ring
from yrnode.policy.components.memory import find_shortage
from yrnode.process.instance import Instance
from yrnode.process.stalled_connections import end_stalled_connections, limit_silence
from yrnode.programs.base.hooks import LifecycleHooks, StartCondition
from yrnode.programs.base.spec.memory import read_available_memory
from yrnode.programs.datasystem.worker_memory import find_retained_memory
from yrnode.programs.datasystem.worker_spec import has_secondary_cache, list_etcd_ports, set_launcher_timeout

log = logging.getLogger("yrnode.node")
UNLIMITED_S = 10**9


class WorkerHooks(LifecycleHooks):
    def list_start_conditions(self) -> Sequence[StartCondition]:
        return [StartCondition(self._find_memory_shortage)]

    async def _find_memory_shortage(self) -> Cause | None:
        """Return why the worker lacks memory, if it does.

        The memory of an ended worker is free only when its last client has released it.
        """
        requirement = self._view.spec.required_memory
        previous = self._view.memory
        if requirement is None:
            return None
        status = await asyncio.to_thread(read_available_memory, requirement.huge_pages)
        if status is None or (requirement.may_exceed_total and status.total_bytes < requirement.size_bytes):
            return None
        if status.free_bytes < requirement.size_bytes:
            retained = await asyncio.to_thread(find_retained_memory, requirement, self._context.owner)
            since = previous.insufficient_since if previous is not None else time.monotonic()
            status = replace(status, retained=retained, insufficient_since=since)
        return find_shortage(self._context.node_state.record_memory(self._name, status))

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        """Remove the launcher's timeout.

        dscli would kill the worker at its own timeout, although yrnode may give the start more time.
        """
        return set_launcher_timeout(spec, UNLIMITED_S)

    async def maintain_instance(self, instance: Instance) -> None:
        """Limit how long the worker's connections to etcd may be silent.

        The worker stays with a silent member of etcd until its lease has expired, although others answer.
        """
        ports = list_etcd_ports(instance.spec)
        if len(ports) > 1 and instance.main_watcher is not None:
            await asyncio.to_thread(limit_silence, instance.main_watcher.process, ports)

    def must_kill(self) -> bool:
        """Whether to kill the worker. An orderly exit takes 3 to 15 s, in which the requests of all ranks wait."""
        worker = self._view
        group = self._context.node_state.groups[CACHE_GROUP]
        return is_stopping_for_new_ring(worker, group, self._context.node) and not has_secondary_cache(worker.spec)

    async def resume_after_outage(self, instance: Instance) -> None:
        watcher = instance.main_watcher
        if watcher is not None and (count := await asyncio.to_thread(end_stalled_connections, watcher.process)):
            log.info("%s: closed %d connections that the outage had stalled; it reconnects", self._name, count)
