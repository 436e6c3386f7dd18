"""Poll the engines of groups with fault tolerance, and send them the instruction that is in the group record."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable
from dataclasses import replace

from yrnode.config.arguments import merge_node_args
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends
from yrnode.model.check_params import PromptParams
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.engine_recovery import EnginePoll, EngineState, EngineStatus
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupRecord
from yrnode.model.routing import Backend
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec
from yrnode.node import background
from yrnode.node.coordination.group_coordinator import find_unused_port
from yrnode.node.state import NodeState
from yrnode.policy.ranks import engine_recovery
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.client.completion import ModelServer, create_server
from yrnode.programs.vllm.client.fault_tolerance import FaultToleranceClient, build_instruction
from yrnode.programs.vllm.client.handshake import NotTested
from yrnode.programs.vllm.spec.rank_spec import create_model_server
from yrnode.util.timing import wait_for_event

HEALTHY_PERIOD_S = 0.5
RECOVERY_PERIOD_S = 0.05
TEST_PERIOD_S = 0.3


class EngineMonitor:
    """Polls and instructs the engines of one generation of one group.

    `policy/ranks/engine_recovery.py` makes the decisions.
    """

    def __init__(
        self, name: str, node_state: NodeState, get_cluster: Callable[[], Cluster], checks: CheckContext
    ) -> None:
        self._name = name
        self._node_state = node_state
        self._ranks = checks.get_shared(RankContext)
        self._cluster = cluster = get_cluster()
        backends = list_group_backends(cluster, name)
        self._clients = {
            b.rank: FaultToleranceClient(checks.http, self._create_server(b), len(backends)) for b in backends
        }
        self._record_changed = asyncio.Event()
        self._has_eplb = bool(merge_node_args(cluster.groups[name], node_state.node_name).get("enable-eplb"))
        self._poll = EnginePoll()
        self._instructed: set[str] = set()
        self._trigger: asyncio.Task[CheckResult] | None = None
        """The test request that makes the last idle engines notice the fault."""
        self._final_test: asyncio.Task[CheckResult] | None = None
        """The test request that was sent while all engines were healthy."""

    @property
    def _canary(self) -> CheckSpec:
        """The canary check of this node's first rank. Its settings change without a restart."""
        members = (self._node_state.components[name] for name in self._node_state.groups[self._name].members)
        return next(check for member in members for check in member.spec.checks if check.name == "canary")

    def _create_server(self, backend: Backend) -> ModelServer:
        """Return the server of a backend, with the key for its tests.

        A key from a script of `env_from` is known only on this node, and is probably the same on all.
        """
        server = create_model_server(self._cluster, backend)
        own = create_server(self._canary.get_params(PromptParams))
        return replace(server, key=server.key or own.key, is_decode=own.is_decode)

    def follow_record(self, record: GroupRecord) -> None:
        if record.order != self._poll.record_order:
            self._record_changed.set()

    async def run(self) -> None:
        try:
            while True:
                self._record_changed.clear()
                await self._poll_engines(*self._observe())
                group, snapshot = self._observe()
                is_orchestrator = engine_recovery.is_orchestrator(group, snapshot)
                if is_orchestrator and group.record.order == self._poll.record_order:
                    self._send_test_request(group, snapshot)
                    await self._send_instruction(group, snapshot)
                await wait_for_event(self._record_changed, RECOVERY_PERIOD_S if is_orchestrator else HEALTHY_PERIOD_S)
        finally:
            self._forget_step()

    def _observe(self) -> tuple[GroupView, Snapshot]:
        return self._node_state.groups[self._name], self._node_state.create_snapshot(time.monotonic())

    def _forget_step(self) -> None:
        for task in filter(None, (self._trigger, self._final_test)):
            task.cancel()
        self._poll = EnginePoll()
        self._instructed = set()
        self._trigger = None
        self._final_test = None

    async def _poll_engines(self, group: GroupView, snapshot: Snapshot) -> None:
        if group.record.order != self._poll.record_order:
            self._forget_step()
        ranks = engine_recovery.list_polled_ranks(group, snapshot)
        port = self._poll.free_port
        needs_port = port is None and group.record.recovery.ranks_to_remove
        if needs_port and engine_recovery.is_orchestrator(group, snapshot):
            # Only a new master needs it, so an error must not end the polling.
            with contextlib.suppress(OSError):
                port = await asyncio.to_thread(find_unused_port, self._cluster, snapshot.node_name)
        completion = self._final_test.result() if self._final_test and self._final_test.done() else None
        statuses = dict(zip(ranks, await asyncio.gather(*map(self._read_status, ranks)), strict=True))
        working = (
            rank for rank, s in statuses.items() if s and s.state in (EngineState.RECOVERING, EngineState.HEALTHY)
        )
        is_new_api = any(client.is_0_34_or_later for client in self._clients.values())
        poll = EnginePoll(
            group.record.order,
            statuses,
            can_scale_down=is_new_api and self._has_eplb,
            completion=completion,
            free_port=port,
            changed_at=snapshot.now,
            executing_ranks=self._poll.executing_ranks | self._instructed.intersection(working),
            keeps_request_id=is_new_api,
        )
        if poll != self._poll:
            self._poll = poll
            self._node_state.engine_polls = {**self._node_state.engine_polls, self._name: poll}
            self._node_state.wake.set()

    async def _read_status(self, rank: str) -> EngineStatus | None:
        status = await self._clients[rank].read_status()
        redact = self._node_state.redact
        return status and replace(status, exception=redact(status.exception), error=redact(status.error))

    def _send_test_request(self, group: GroupView, snapshot: Snapshot) -> None:
        """Send a test request to a healthy engine, if one is due.

        Before an attempt it makes idle engines notice the fault. After one it shows whether they work.
        """
        healthy = [rank for rank, s in self._poll.statuses.items() if s and s.state is EngineState.HEALTHY]
        is_attempted = bool(group.record.recovery.request_id)
        test = self._final_test
        if engine_recovery.are_all_engines(EngineState.HEALTHY, group, snapshot):
            if test is None or (test.done() and (not is_attempted or _is_inconclusive(test.result()))):
                self._final_test = asyncio.create_task(self._test_rank(healthy[0], is_repeated=test is not None))
        elif healthy and not is_attempted and (self._trigger is None or self._trigger.done()):
            self._trigger = asyncio.create_task(self._test_rank(healthy[0], is_repeated=self._trigger is not None))

    async def _test_rank(self, rank: str, *, is_repeated: bool) -> CheckResult:
        """Send a test request to a rank.

        A repetition waits first, because a server may reject the request at once.
        """
        await asyncio.sleep(TEST_PERIOD_S if is_repeated else 0)
        if self._canary.off_reason is not None:
            return NotTested(self._canary.off_reason).result
        client = self._clients[rank]
        client.server.owner = self._ranks.owners.get(client.server.url)
        return await client.send_test_request(self._ranks.list_prefill_servers(self._name))

    async def _send_instruction(self, group: GroupView, snapshot: Snapshot) -> None:
        """Send the record's instruction to each rank once.

        Before vLLM 0.34, the status does not show that it has arrived.
        """
        ranks = [rank for rank in engine_recovery.list_recipients(group, snapshot) if rank not in self._instructed]
        master = next(iter(engine_recovery.get_remaining_ranks(group, snapshot).values()))
        body = build_instruction(group.record.recovery, list(self._clients), self._cluster.nodes[master].address)
        accepted = await asyncio.gather(*(self._clients[rank].send_instruction(body) for rank in ranks))
        self._instructed.update(itertools.compress(ranks, accepted))


def _is_inconclusive(result: CheckResult) -> bool:
    return result.status is CheckStatus.UNKNOWN and not result.passes_gate


class EngineMonitors:
    """Runs a monitor for each group with fault tolerance while its generation runs on this node."""

    def __init__(self, node_state: NodeState, get_cluster: Callable[[], Cluster], checks: CheckContext) -> None:
        self._node_state = node_state
        self._get_cluster = get_cluster
        self._checks = checks
        self._running: dict[tuple[str, int], tuple[EngineMonitor, asyncio.Task[None]]] = {}

    def follow_groups(self, snapshot: Snapshot) -> None:
        """Keep one monitor running for each generation with fault tolerance. Each reconcile calls this."""
        state = self._node_state
        generations = {(group.name, group.record.generation): group for group in snapshot.groups.values()}
        for name, generation in self._running.keys() - generations.keys():
            self._running.pop((name, generation))[1].cancel()
            state.engine_polls = {other: poll for other, poll in state.engine_polls.items() if other != name}
        for key, group in generations.items():
            if key in self._running:
                self._running[key][0].follow_record(group.record)
            elif group.members and engine_recovery.list_polled_ranks(group, snapshot):
                monitor = EngineMonitor(group.name, state, self._get_cluster, self._checks)
                self._running[key] = monitor, background.start_task(f"{group.name} engines", monitor.run)

    async def close(self) -> None:
        await background.cancel_tasks(*(task for _, task in self._running.values()))
