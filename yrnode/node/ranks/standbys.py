"""Start, observe and end the standbys of this node's ranks, beside the reconcile loop.

Each instance of a rank gets at most one standby, so one that fails is not started again and again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import STANDBY_BYTES, StandbyState, StandbyStatus
from yrnode.model.units import MB
from yrnode.node import background
from yrnode.node.state import SHUTDOWN_CAUSE, NodeState
from yrnode.policy.components.cache_keys import choose_key_variables
from yrnode.policy.ranks.standby import find_end_reason, may_start_standby
from yrnode.process.launch import HandOver, InstanceOwner, LaunchError
from yrnode.process.standby import Standby
from yrnode.programs.datasystem.worker_memory import read_budget
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT
from yrnode.programs.vllm.logs.engine_errors import find_last_exception
from yrnode.programs.vllm.spec.compiled_files import choose_compile_variables
from yrnode.programs.vllm.spec.plugins import prepare_plugins
from yrnode.programs.vllm.spec.vllm_python import UnknownProgram, find_standby_python
from yrnode.util import threads

log = logging.getLogger("yrnode.node")

PERIOD_S = 1.0
TRACEBACK_LINES = 50


class Standbys:
    def __init__(self, node_state: NodeState, owner: InstanceOwner) -> None:
        self._node_state = node_state
        self._owner = owner
        self._standbys: dict[str, Standby] = {}
        self._attempted: dict[str, tuple[str, Mapping[str, str]]] = {}
        """By rank: the last instance during which a standby was started, and its environment."""
        self._task = background.start_periodic_task(
            "standbys", self._update_standbys, PERIOD_S, is_needed=self._is_used
        )

    def _is_used(self) -> bool:
        return bool(self._standbys) or any(view.spec.standby for view in self._node_state.components.values())

    def prepare_hand_over(self, spec: ComponentSpec) -> HandOver | None:
        """Return the hand-over to the component's standby, if it has one. This start uses up the standby."""
        if not spec.standby:
            return None
        self._add_standbys()
        self._set_status(spec.name, None)
        return self._standbys[spec.name].hand_over

    def _add_standbys(self) -> None:
        for name, view in self._node_state.components.items():
            if view.spec.standby and name not in self._standbys:
                self._standbys[name] = Standby(view.spec, self._owner)

    def _set_status(self, rank: str, status: StandbyStatus | None) -> None:
        others = {name: other for name, other in self._node_state.standbys.items() if name != rank}
        self._node_state.standbys = others if status is None else {**others, rank: status}

    async def _update_standbys(self) -> None:
        self._add_standbys()
        for rank in list(self._standbys):
            with background.continue_after_error(f"{rank} standby"):
                snapshot = self._node_state.create_snapshot(time.monotonic())
                status = await asyncio.to_thread(self._update_standby, rank, snapshot)
                self._set_status(rank, status if self._standbys[rank].record else None)
                if rank in snapshot.components:
                    self._record_evidence(snapshot.components[rank], status)
                if status is None and rank not in self._node_state.components:
                    del self._standbys[rank]
                    self._attempted.pop(rank, None)

    def _record_evidence(self, rank: ComponentView, status: StandbyStatus | None) -> None:
        """Record whether the rank's standby works.

        An exception before the standby was ready lasts, because it is not started again.
        """
        standby = self._standbys[rank.name]
        works = status is not None and status.state is StandbyState.WAITING
        evidence = FeatureEvidence(Feature.STANDBY, works=works)
        if rank.spec.standby and (exception := find_last_exception(standby.failed_output[-TRACEBACK_LINES:])):
            error = self._node_state.redact(f"{exception}; see {standby.log_file}")
            evidence = replace(evidence, error=error, last_at=rank.ready_at or 0.0, is_lasting=True)
        self._node_state.record_features(rank.name, rank.instance, {Feature.STANDBY: evidence})

    def _update_standby(self, rank: str, snapshot: Snapshot) -> StandbyStatus | None:
        standby = self._standbys[rank]
        with standby.lock:
            standby.adopt_process()
            if reason := find_end_reason(rank, snapshot):
                standby.end_process(reason)
            elif may_start_standby(rank, snapshot) and not self._node_state.shutting_down:
                self._start_once(rank, snapshot)
            return standby.read_status()

    def _start_once(self, rank: str, snapshot: Snapshot) -> None:
        """Start a standby once for each instance and environment of the rank."""
        standby = self._standbys[rank]
        view = snapshot.components[rank]
        spec = view.spec
        keys = choose_key_variables(spec, snapshot.components, self._node_state.cache_keys)
        attempt = view.instance, {**spec.env, **keys}
        if not snapshot.cluster_synced or self._attempted.get(rank) == attempt:
            return
        self._attempted[rank] = attempt
        spec = replace(spec, env={**spec.env, **keys, **choose_compile_variables(spec), **prepare_plugins(spec)})
        if change := standby.describe_change(spec):
            standby.end_process(change)
        if standby.record is None and (problem := _start_standby(standby, spec, snapshot)):
            standby.end_process(problem)
            log.warning("%s has no standby: %s; its next start is an ordinary one", rank, problem)

    async def close(self) -> None:
        """Stop observing the standbys. Unless the node shuts down, they keep running for the next daemon."""
        await background.cancel_tasks(self._task)
        if self._node_state.shutting_down:
            self._add_standbys()
            await asyncio.gather(*map(self._end_standby, self._standbys))

    async def _end_standby(self, rank: str) -> None:
        ending = threads.POOL.submit(_shut_down_standby, self._standbys[rank])
        with background.continue_after_error(f"{rank} standby"):
            if await threads.wait_until_done(ending, threads.FLUSH_TIMEOUT_S):
                ending.result()


def _start_standby(standby: Standby, spec: ComponentSpec, snapshot: Snapshot) -> str:
    """Return why it was not started, or an empty string."""
    # Memory for those that still grow, and for this one.
    needed = STANDBY_BYTES * (sum(s.state is StandbyState.IMPORTING for s in snapshot.standbys.values()) + 1)
    if (free := read_budget(snapshot.components.get(WORKER_COMPONENT))) < needed:
        return f"only {free // MB} MiB of memory are available, and it needs {needed // MB} MiB"
    try:
        standby.start_process(spec, *find_standby_python(spec))
    except (UnknownProgram, LaunchError, OSError) as e:
        return str(e)
    return ""


def _shut_down_standby(standby: Standby) -> None:
    with standby.lock:
        standby.adopt_process()
        standby.end_process(SHUTDOWN_CAUSE.message)
