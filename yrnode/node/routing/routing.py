"""Register the ranks that are ready as backends of the router, and remove them before they stop.

The node of each router adds and removes backends according to the state of the whole cluster. In addition, every node
removes its own ranks before it stops them, so that they get no new requests.
"""

from __future__ import annotations

import asyncio
import logging
import time
from concurrent.futures import Future

from yrnode.model.cause import Cause, Reason
from yrnode.model.escalation import EscalationReport
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message
from yrnode.model.routing import Backend
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.node.routing.draining import Draining
from yrnode.node.routing.replica_probes import ReplicaProbes
from yrnode.node.routing.router_access import RouterAccess, list_live_clients
from yrnode.node.routing.router_reconciler import RouterReconciler
from yrnode.node.routing.shared_address import SharedAddress
from yrnode.policy.components.routers import get_entrance
from yrnode.policy.routing.escalation import decide_change
from yrnode.policy.routing.route import list_answering_groups
from yrnode.programs.router.router_api import RouterClient, RouterError, RouterUnreachable

log = logging.getLogger("yrnode.node")

DEREGISTRATION_TIMEOUT_S = 2.0
"""The longest that the stop of a rank is delayed by the router."""
ESCALATION_TARGET = "service"
"""The target of the events about an escalation."""


class EscalationTracker:
    """Keeps the state of the escalation (`policy/routing/escalation.py`), and publishes this node's part."""

    def __init__(self, groups: GroupCoordinator) -> None:
        self._groups = groups
        self._node_state = groups.node_state
        self._save: Future[None] | None = None

    def follow_test(self, snapshot: Snapshot) -> None:
        """Take the next step of the escalation if one is due, and publish it once it is saved.

        Each reconcile calls this.
        """
        state = self._node_state
        if change := decide_change(snapshot):
            state.escalation = change.escalation
            self._start_save()
            if change.event is not None:
                self._groups.events.emit(ESCALATION_TARGET, *change.event)
        # A step that is not saved could be repeated by the next daemon.
        is_saved = self._save is None or (self._save.done() and self._save.exception() is None)
        steps = state.escalation.steps if ROUTER in snapshot.components and is_saved else ()
        report = EscalationReport(list_answering_groups(snapshot), steps[-1] if steps else None)
        self._groups.registrar.publish_escalation(report)

    def _start_save(self) -> None:
        self._save = self._groups.persisted_state.save_escalation(self._node_state.escalation)
        problem = Message(
            "cannot save the state of the remedies: {}; retrying", "无法保存修复措施的状态：{}；正在重试"
        )
        self._groups.follow_save(ESCALATION_TARGET, self._save, problem, self._start_save)


class Routing:
    """Connects this node to the router. Does nothing if the cluster has none, or one without an API for backends."""

    def __init__(self, access: RouterAccess, groups: GroupCoordinator) -> None:
        self._access = access
        self._node_state = groups.node_state
        self._events = groups.events
        self._groups = groups
        self._saved_backends = self._node_state.known_backends
        self.draining = Draining(access, groups)
        self.escalation = EscalationTracker(groups)
        self.address = SharedAddress(groups.node_state)
        self._tasks: set[asyncio.Task[None]] = set()
        self._reconciler: RouterReconciler | None = None

    def update_desired_state(self, snapshot: Snapshot) -> None:
        """Update which backends the router should have. Called on every reconcile of the node."""
        self._access.follow_revisions()
        if self._reconciler is None and ROUTER in snapshot.components:
            self._reconciler = RouterReconciler(self._node_state, self._access, self._events)
            self._tasks.add(background.start_task("router reconciler", self._reconciler.run))
            probes = ReplicaProbes(self._node_state, self._access)
            self._tasks.add(background.start_task("replica probes", probes.run))
        if self._reconciler is not None:
            self._reconciler.update_desired_state(snapshot)
        if self._saved_backends != self._node_state.known_backends:
            self._save_backends()

    def _save_backends(self) -> None:
        """Save the known backends, because after a reboot the router may have to start without etcd."""
        self._saved_backends = self._node_state.known_backends
        save = self._groups.persisted_state.save_backends(self._saved_backends)
        self._groups.follow_save(
            ROUTER,
            save,
            Message("cannot save its backends: {}; retrying", "无法保存其后端：{}；正在重试"),
            self._save_backends,
        )

    async def stop_traffic(self, name: str, is_killed: bool) -> None:
        """Keep new requests away from a component of this node that is about to stop."""
        cause = self._node_state.components[name].stop_cause
        if name != get_entrance(self._node_state.create_snapshot(0.0)):
            await self.deregister_rank(name, is_killed)
        elif cause is not None and not cause.is_problem:
            await self.address.wait_for_hand_over()

    async def deregister_rank(self, name: str, is_killed: bool = False) -> None:
        """Remove a rank of this node before it stops. Waits for the result only if the rank can still answer."""
        rank = self._node_state.components[name]
        clients = list_live_clients(self._access, self._node_state)
        known = (*self._access.backends, *self._access.former_backends.values())
        backend = next((backend for backend in known if (backend.rank, backend.url) == (name, rank.spec.url)), None)
        if not clients or backend is None or rank.ready_at is None:
            return
        removal = self._remove_backend(clients, backend, rank)
        if rank.exit_cause is None and not is_killed:
            await removal
        else:
            background.run_in_background(self._tasks, f"deregister {name}", removal)

    async def _remove_backend(self, clients: list[RouterClient], backend: Backend, rank: ComponentView) -> None:
        """Request the removal and emit an event with the result. Never raises, so that the rank is always stopped."""
        started_at = time.monotonic()
        reason = rank.stop_cause.reason if rank.stop_cause is not None else Reason.GROUP
        errors = await asyncio.gather(*(_request_removal(client, backend) for client in clients))
        # A router that does not run sends no requests, which is worth a report only if no other one runs.
        counted = [e for e in errors if not isinstance(e, RouterUnreachable)] or errors
        error = next((str(e) for e in counted if e is not None), "")
        event = EventType.DEREGISTRATION_FAILED if error else EventType.RANK_DEREGISTERED
        message = (
            Message("{}; stopping it anyway", "{}；仍将停止它", error)
            if error
            else Message("took {:.2f} s", "耗时 {:.2f} 秒", time.monotonic() - started_at)
        )
        cause = Cause(reason, message, backend.url)
        self._events.emit(rank.name, event, cause, instance=rank.instance, generation=rank.generation)

    async def close(self) -> None:
        await background.cancel_tasks(*self._tasks)
        await self.draining.close()


async def _request_removal(client: RouterClient, backend: Backend) -> RouterError | None:
    try:
        await client.remove_backend(backend, DEREGISTRATION_TIMEOUT_S)
    except RouterError as e:
        return e
    except Exception as e:
        log.exception("%s: deregistration failed", backend.rank)
        return RouterError(repr(e))
    return None
