"""Drain groups before they stop or restart: they get no new requests, and finish those that they have.

A group stops as a whole. Therefore all its ranks leave the router together, and those on other nodes finish their
requests too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends, list_node_groups
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.present_roles import list_single_points
from yrnode.explain.status.single_points import describe_drain
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorCommand, OperatorRequest
from yrnode.model.errors import UsageError
from yrnode.model.event import EventType
from yrnode.model.facts import Connection
from yrnode.model.identity import Requester
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, join_messages
from yrnode.model.routing import Backend, DrainStatus
from yrnode.node import background
from yrnode.node.coordination.group_coordinator import GroupCoordinator
from yrnode.node.operator import operator_requests
from yrnode.node.routing.router_access import RouterAccess, list_lagging_routers, list_live_clients
from yrnode.policy.cluster.operator_requests import (
    choose_draining_node,
    find_draining_groups,
    find_draining_targets,
    get_group_record,
    is_stopped,
)
from yrnode.policy.components.routers import list_parts
from yrnode.policy.operator.impact import validate_request
from yrnode.policy.operator.verbs import resolve_request
from yrnode.policy.routing.backends import find_drain_end
from yrnode.programs.router.router_api import RouterClient, RouterError, RouterUnreachable
from yrnode.programs.vllm.client.engine_metrics import (
    READ_ERRORS,
    EngineSample,
    count_unfinished_requests,
    read_engines,
)
from yrnode.programs.vllm.client.stage_calls import count_awaited_handoffs
from yrnode.programs.vllm.spec.decode_ranks import list_decode_groups
from yrnode.util.loop_monitor import get_running_time

if TYPE_CHECKING:
    from yrnode.interface.control import DrainImpactJson

POLL_PERIOD_S = 0.5
REQUEST_TIMEOUT_S = 2.0
MAX_DRAIN_TIMEOUT_S = 86400.0


@dataclass(frozen=True)
class Drain:
    """One drain that an operator has requested.

    `target`: this node or a group, which then stops or restarts. `seq`, `reason`: of the request.
    """

    target: str
    seq: int
    groups: tuple[str, ...] = field(compare=False)
    """Not compared, so that a drain keeps its deadline when another of its groups has stopped."""
    timeout_s: float
    reason: str = ""
    restarts: bool = False


class Draining:
    """Carries out the requested drains, also after a restart of yrnode."""

    def __init__(self, access: RouterAccess, groups: GroupCoordinator) -> None:
        self._access = access
        self._groups = groups
        self._node_state = state = groups.node_state
        self._events = groups.events
        self._drains: dict[Drain, DrainStatus] = {}
        self._ends: dict[Drain, float] = {}
        """When each drain times out, on the clock without this daemon's pauses."""
        self._task = background.start_periodic_task(
            "draining", self._continue_drains, POLL_PERIOD_S, is_needed=lambda: state.operator_requests or state.drain
        )

    def _list_groups(self, node: str) -> tuple[str, ...]:
        groups = self._node_state.groups.values()
        vacated = {group.name for group in groups if node in group.record.recovery.vacated_nodes}
        return tuple(name for name in list_node_groups(self._access.cluster, node) if name not in vacated)

    @property
    def _backends(self) -> tuple[Backend, ...]:
        return self._access.backends if self._access.manages_backends else ()

    async def request_drain(
        self, target: str, requester: Requester, reason: str, timeout_s: float, dry_run: bool
    ) -> DrainImpactJson:
        """Begin to drain a node, or only describe the impact: see `NodeHandle.request_drain`."""
        state = self._node_state
        is_remote = target != state.node_name
        if is_remote and not (state.cluster_synced and target in state.cluster.nodes):
            raise UsageError(f"drain: no node {target} reports to {state.node_name}; see yrnode status")
        if not 0 < timeout_s <= MAX_DRAIN_TIMEOUT_S:
            raise UsageError(f"drain: the timeout must be more than 0 s and at most {MAX_DRAIN_TIMEOUT_S:g} s")
        request = resolve_request("stop", target, self._node_state.create_snapshot(0.0))
        found = validate_request(request, "drain")
        impact = operator_requests.describe_impact(request, found, not dry_run)
        has_effect = is_remote or bool(found.components)
        groups = self._list_groups(target)
        answer: DrainImpactJson = {
            **impact,
            "request": "drain",
            "others": [name for name in impact["nodes"] if name != target],
            "router": [backend.rank for backend in self._backends if backend.group in groups],
            "risks": self._describe_risks(target, stops_ranks=bool(impact["groups"] and has_effect)),
        }
        if not dry_run and has_effect:
            cause, origin = operator_requests.create_causes(self._node_state, "drain", requester, reason)
            command = OperatorCommand("drain", state.redact(reason))
            was_stopped = is_stopped(target, request.facts)
            drain_s = 0.0 if was_stopped else timeout_s
            operator_requests.record_request(self._node_state, target, cause, drain_s=drain_s, command=command)
            self._events.emit(target, EventType.OPERATOR_DRAIN, origin)
            if was_stopped and not is_remote:
                self._events.emit(
                    target, EventType.DRAINED, Cause(Reason.OPERATOR, Message("it was already stopped", "此前已停止"))
                )
            answer["save_error"] = await self._groups.confirm_requests_saved()
        return answer

    def _describe_risks(self, node: str, *, stops_ranks: bool) -> list[str]:
        snapshot = self._node_state.create_snapshot(time.monotonic())
        with background.continue_after_error("risks of a drain"):
            points = list_single_points(build_overview(snapshot), snapshot)
            return describe_drain(node, points, stops_ranks=stops_ranks)
        return ["whether this causes an outage is not known; see yrnode events"]

    def _list_drains(self) -> list[Drain]:
        """Return the drains that this node has to carry out now."""
        if self._node_state.shutting_down or not self._node_state.operator_requests:
            return []
        snapshot = self._node_state.create_snapshot(0.0)
        node = self._node_state.node_name
        requests = snapshot.operator_requests
        stopping = find_draining_targets(self._access.cluster.groups, requests)
        return [
            *(
                Drain(name, r.seq, _list_joint_groups(r, stopping), r.drain_s, r.reason)
                for name, r in stopping.items()
                if name in snapshot.groups
                and choose_draining_node(snapshot.groups[name], r.requested_by, snapshot) == node
            ),
            *(
                Drain(node, r.seq, self._list_groups(node), r.drain_s, r.reason)
                for r in find_draining_targets((node,), requests).values()
            ),
            *(
                Drain(
                    name,
                    requests[name].seq,
                    (name, *restart.coupled_groups),
                    restart.drain_s,
                    restart.reason,
                    restarts=True,
                )
                for name, restart in find_draining_groups(snapshot).items()
                if choose_draining_node(snapshot.groups[name], restart.node, snapshot) == node
            ),
        ]

    async def _continue_drains(self) -> None:
        """Stop or restart the groups that have no unfinished requests, or no time left."""
        began_at = get_running_time()
        self._ends = {drain: self._ends.get(drain, began_at + drain.timeout_s) for drain in self._list_drains()}
        polled = {drain: await self._poll_ranks(drain) for drain in self._ends}
        paused_s = time.monotonic() - get_running_time()
        # A request may have been replaced in the meantime.
        current = (drain for drain in self._list_drains() if drain in polled)
        self._drains = {drain: replace(polled[drain], deadline=self._ends[drain] + paused_s) for drain in current}
        for drain, status in list(self._drains.items()):
            if cause := find_drain_end(status, time.monotonic()):
                del self._ends[drain]
                self._finish_drain(drain, self._drains.pop(drain), cause)
        self._node_state.drain = next(iter(self._drains.values()), None)

    async def _poll_ranks(self, drain: Drain) -> DrainStatus:
        """Deregister the ranks, and count their unfinished requests."""
        now = time.monotonic()
        status = self._drains.get(drain) or DrainStatus(now, now + drain.timeout_s)
        lost = self._list_lost_nodes()
        backends = [backend for backend in self._backends if backend.group in drain.groups]
        clients = list_live_clients(self._access, self._node_state)
        removals = (_deregister_rank(client, backend) for client in clients for backend in backends)
        errors = [] if status.deregistered else await asyncio.gather(*removals)
        error = next(filter(None, errors), "")
        if lagging := list_lagging_routers(self._access, self._node_state, drain.groups):
            error = error or Message(
                "the router on {} still has the ranks", "{} 上的路由尚未移出这些 rank", lagging[0]
            )
        counts = await self._count_by_rank(drain.groups)
        total = _sum_counts(counts.values())
        busy = [_describe_requests(rank, count) for rank, count in counts.items() if count != 0]
        goals = status.transfer_goals if total == 0 else {}
        # At the first idle poll, the last request may still be on its way to decode.
        if total == 0 and (status.idle_polls or goals):
            access = self._access
            total, goals = await count_pending_transfers(access.http, access.cluster, drain.groups, goals, lost)
            busy += (
                [Message("decode may still fetch their blocks", "decode 可能仍在读取其 KV 块")] if total != 0 else []
            )
        if drain.target == self._node_state.node_name and self._is_router_stopping():
            # It exits after its last request, which may be one for a group on other nodes.
            total = total or None
            busy.append(Message("the router finishes its requests", "路由正在完成其请求"))
        return replace(
            status,
            deregistered=status.deregistered or not error,
            unfinished_requests=total,
            idle_polls=status.idle_polls + 1 if total == 0 and not lagging else 0,
            detail=self._node_state.redact(error) or join_messages(", ", busy),
            transfer_goals=goals,
        )

    async def count_requests(self, groups: Iterable[str]) -> int | None:
        """Count the unfinished requests of the groups on all nodes. Return None if a rank does not report them."""
        return _sum_counts((await self._count_by_rank(groups)).values())

    async def _count_by_rank(self, groups: Iterable[str]) -> dict[str, int | None]:
        lost = self._list_lost_nodes()
        ranks = {r.rank: r for name in groups for r in self._list_remaining_ranks(name) if r.node not in lost}
        return dict(zip(ranks, await asyncio.gather(*map(self._count_on_rank, ranks.values())), strict=True))

    async def _count_on_rank(self, rank: Backend) -> int | None:
        """Count a rank's unfinished requests.

        The relay chooses decode before the prefill begins, so the requests that are still in prefill count too.
        """
        http = self._access.http
        router = self._node_state.router_layout
        is_decode = router.hands_off and rank.group in router.decode
        awaited = await count_awaited_handoffs(http, rank.url, REQUEST_TIMEOUT_S) if is_decode else 0
        return _sum_counts([awaited, await count_unfinished_requests(http, rank.url, REQUEST_TIMEOUT_S)])

    def _list_lost_nodes(self) -> list[str]:
        """Return the nodes that do not respond. Their ranks would never report that they are idle."""
        absent = self._node_state.absent_nodes.items()
        return [node for node, absence in absent if absence.connection is Connection.NO_ANSWER]

    def _is_router_stopping(self) -> bool:
        return any(p.state is ComponentState.STOPPING for p in list_parts(self._node_state.create_snapshot(0.0)))

    def _list_remaining_ranks(self, group: str) -> list[Backend]:
        cluster = self._access.cluster
        record = get_group_record(group, self._node_state.create_snapshot(0.0))
        ranks = list_group_backends(cluster, group) if group in cluster.groups else ()
        return [rank for rank in ranks if record is None or rank.rank not in record.recovery.lost_ranks]

    def _finish_drain(self, drain: Drain, status: DrainStatus, result: Cause) -> None:
        finished = status.deregistered and status.unfinished_requests == 0
        self._events.emit(drain.target, EventType.DRAINED if finished else EventType.DRAIN_TIMEOUT, result)
        self._node_state.wake.set()
        cause = Cause(Reason.OPERATOR, drain.reason)
        if drain.restarts:
            self._node_state.request_group_restart(drain.target, cause)
            return
        command = self._node_state.operator_requests[drain.target].own_command
        operator_requests.apply_request(self._node_state, "stop", drain.target, cause, command=command)
        self._groups.save_requests()

    async def close(self) -> None:
        await background.cancel_tasks(self._task)


def _list_joint_groups(request: OperatorRequest, stopping: Mapping[str, OperatorRequest]) -> tuple[str, ...]:
    """Return the groups that drain together.

    Those of one command wait for each other, because a request may pass from one to the next. If the command is not
    known, as for a request that was stored before 0.4.0, all stopping groups do.
    """
    own = request.own_command
    commands = {name: other.own_command for name, other in stopping.items()}
    return tuple(name for name, other in commands.items() if own is None or other is None or other.id == own.id)


def _describe_requests(rank: str, count: int | None) -> str:
    if count is None:
        return Message("{} does not report its requests", "{} 未上报其请求数", rank)
    return (
        Message("{} has 1 request", "{} 还有 1 个请求", rank)
        if count == 1
        else Message("{} has {} requests", "{} 还有 {} 个请求", rank, count)
    )


def _sum_counts(counts: Collection[int | None]) -> int | None:
    return None if None in counts else sum(filter(None, counts))


async def _deregister_rank(client: RouterClient, backend: Backend) -> str:
    """Remove a rank from one router. Return the error, or an empty string."""
    try:
        await client.remove_backend(backend, REQUEST_TIMEOUT_S)
    except RouterUnreachable:
        # A router that does not run sends no requests.
        return ""
    except RouterError as e:
        return str(e)
    return ""


async def count_pending_transfers(
    http: aiohttp.ClientSession,
    cluster: Cluster,
    groups: Collection[str],
    goals: Mapping[str, float],
    lost_nodes: Collection[str] = (),
) -> tuple[int | None, Mapping[str, float]]:
    """Return how many requests may still need the blocks of these idle groups, and the `goals` for the next call.
    The number is None if a decode server does not report in time.

    A prefill rank has answered a request before decode fetches its blocks, so a drain has to wait for that too.
    Held blocks alone are no reason to wait, because those of an aborted request stay for minutes. Only the requests
    that wait at decode during its first sample can need them. A goal is the number of requests that a decode server
    has admitted when these are through.
    """
    targets = {name: list_decode_groups(cluster, name) for name in groups if name in cluster.groups}
    prefill = await _read_groups(http, cluster, (name for name, decode in targets.items() if decode), lost_nodes)
    if not any(sample is None or sample.cache_usage for sample in prefill.values()):
        return 0, goals
    decode = await _read_groups(http, cluster, {name for names in targets.values() for name in names}, lost_nodes)
    goals = dict(goals)
    pending = 0
    for url, sample in decode.items():
        if sample is not None:
            admitted = sample.successes + sample.engine_errors + sample.running
            goal = goals.setdefault(url, admitted + sample.waiting)
            pending += max(0, min(sample.waiting, int(goal - admitted)))
    return None if None in decode.values() else pending, goals


async def _read_groups(
    http: aiohttp.ClientSession, cluster: Cluster, groups: Iterable[str], lost_nodes: Collection[str]
) -> dict[str, EngineSample | None]:
    backends = (backend for name in groups for backend in list_group_backends(cluster, name))
    urls = [backend.url for backend in backends if backend.node not in lost_nodes]
    return dict(zip(urls, await asyncio.gather(*(_read_server(http, url) for url in urls)), strict=True))


async def _read_server(http: aiohttp.ClientSession, url: str) -> EngineSample | None:
    """Read a server's metrics, or return None if it may only be busy. One that does not run transfers nothing."""
    try:
        [sample] = await read_engines(http, url, (), REQUEST_TIMEOUT_S)
    except aiohttp.ClientConnectorError as e:
        return EngineSample() if isinstance(e.os_error, ConnectionRefusedError) else None
    except READ_ERRORS:
        return None
    return sample
