"""The engines of one generation with vLLM's fault tolerance, in simulated time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.simulation.processes import GROUP
from tests.simulation.simulated_cluster import SimulatedCluster
from yrnode.model.engine_recovery import EngineState, EngineStatus

JOIN_TIMEOUT_S, EXIT_TIMEOUT_S = 10.0, 120.0
HEALTHY, FAULTED = EngineStatus(EngineState.HEALTHY), EngineStatus(EngineState.UNHEALTHY, "RuntimeError")


class SimulatedEngines:
    """Rank N runs on node N. `statuses`: of the ranks that the engines count as members.

    `outcome`: of every instruction: "success", "failure", "nothing", or "no tokens" although they report health.
    """

    def __init__(self, cluster: SimulatedCluster, generation: int) -> None:
        self._cluster, self._generation = cluster, generation
        self._nodes = list(cluster.nodes.values())
        self.statuses = dict.fromkeys(range(len(self._nodes)), HEALTHY)
        self.outcome, self.successes = "success", 0
        self.is_mute = False
        self._started = ""
        self.working_at = -1.0
        """When a test request was last answered."""

    def is_running(self, rank: int) -> bool:
        process = self._nodes[rank].processes.get(self._nodes[rank].get_rank(GROUP))
        return process is not None and (process.generation, process.state) == (self._generation, "serving")

    def read_status(self, rank: int) -> EngineStatus | None:
        return self.statuses.get(rank) if self.is_running(rank) else None

    def _list_missing(self) -> frozenset[int]:
        return frozenset(rank for rank in self.statuses if not self.is_running(rank))

    def serve_request(self) -> bool:
        """Idle engines notice a missing rank only now."""
        if self._list_missing():
            self.raise_exception()
        works = not self.is_mute and set(self.statuses.values()) == {HEALTHY}
        self.working_at = self._cluster.now if works else self.working_at
        return works

    def raise_exception(self, masked: frozenset[int] = frozenset()) -> None:
        """`masked`: ranks that were out of reach only for a moment."""
        cluster, successes = self._cluster, self.successes
        if HEALTHY not in self.statuses.values():
            return
        self.statuses = dict.fromkeys(self.statuses, EngineStatus(EngineState.DIAGNOSING))
        status = replace(FAULTED, unreachable_ranks=self._list_missing() | masked)
        for rank in self.statuses:
            delay_s = cluster.random.choice([0.1, 0.1, 0.7, 15.0])
            cluster.schedule(cluster.now + delay_s, lambda rank=rank: self._finish_diagnosis(rank, status))
        cluster.schedule(cluster.now + EXIT_TIMEOUT_S, lambda: successes == self.successes and self._exit())

    def _finish_diagnosis(self, rank: int, status: EngineStatus) -> None:
        if rank in self.statuses:
            self.statuses[rank] = status

    def _exit(self) -> None:
        for rank in filter(self.is_running, self.statuses):
            self._cluster.exit_process(self._nodes[rank], self._nodes[rank].get_rank(GROUP), "without a recovery")

    def apply_instruction(self, rank: int, body: dict[str, Any]) -> None:
        cluster, request_id, params = self._cluster, body["request_id"], body["params"]
        if self.read_status(rank) is None or self.statuses[rank].state is not EngineState.UNHEALTHY:
            return
        self.statuses[rank] = replace(
            self.statuses[rank], state=EngineState.RECOVERING, request_id=request_id, error=""
        )
        remaining = self.statuses.keys() - set(params.get("removed_dp_ranks", ()))
        has_master = min(self.statuses) in remaining or "dp_store_port" in params
        if has_master and self._list_joined(request_id) == remaining:
            self._started = request_id
            cluster.schedule(cluster.now + cluster.random.choice([0.3, 20.0]), lambda: self._vote(body, remaining))
        cluster.schedule(cluster.now + JOIN_TIMEOUT_S, lambda: self._end_wait(request_id))

    def _list_joined(self, request_id: str) -> set[int]:
        return {
            r for r, s in self.statuses.items() if (s.state, s.request_id) == (EngineState.RECOVERING, request_id)
        }

    def _end_wait(self, request_id: str) -> None:
        if request_id != self._started:
            self._fail_attempt(request_id, EngineState.UNHEALTHY)

    def _fail_attempt(self, request_id: str, state: EngineState) -> None:
        for rank in self._list_joined(request_id):
            self.statuses[rank] = replace(self.statuses[rank], state=state, error="failed")

    def _vote(self, body: dict[str, Any], remaining: set[int]) -> None:
        if self.outcome == "failure" or remaining & self._list_missing():
            is_retry = body["instruction"] == "retry"
            self._fail_attempt(body["request_id"], EngineState.UNHEALTHY if is_retry else EngineState.DEAD)
        elif self.outcome != "nothing":
            self.statuses, self.is_mute = dict.fromkeys(remaining, HEALTHY), self.outcome == "no tokens"
            self.successes += 1
