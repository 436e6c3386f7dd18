"""Ask the coordinators about the ring, through the SDK, as `dscli query` does."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from yrnode.model.check_params import PeersParams, WorkerParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, not_tested, ok, unknown, untestable
from yrnode.model.message import Message, add_remark, join_messages
from yrnode.model.spec import CheckSpec
from yrnode.policy.components.coordinators import format_addresses
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.datasystem.worker_kv import KvHelper, SdkCheck

HEALTHY = "HEALTHY"
MAX_PEERS = 8
"""The most peers in one probe, so that the load does not grow with the square of the number of nodes."""
QUERIES_PER_S = 8
"""For each check, from all nodes together. Every response has the whole ring."""
QUERY_TIMEOUT_S = 5.0
"""The SDK's own limit."""
UNREGISTERED_S = 30.0
"""A worker returns to the ring by itself. It is restarted if it has not done so after this time."""
KEYS_PER_WORKER = 16
"""Among so many random keys for each worker, every worker almost certainly owns one."""


@dataclass
class Ring:
    """What the checks of a worker share. `find_coordinators` returns their addresses, by node."""

    find_coordinators: Callable[[], Mapping[str, str]] = dict
    own_state: CheckResult | None = None
    """What the last query has shown about this node's worker. None if it has failed."""


def build_checks(params: WorkerParams, workers: int) -> Iterator[CheckSpec]:
    """Build the checks that `kv` depends on."""
    period_s = max(2.0, workers / QUERIES_PER_S)
    query = CheckSpec(
        "coordinator",
        period_s=period_s,
        timeout_s=QUERY_TIMEOUT_S + 3.0,
        gate=True,
        gate_period_s=period_s / 4,
        triggers_restart=False,
        params=params,
    )
    yield query
    threshold = max(3, round(UNREGISTERED_S / period_s))
    yield replace(query, name="registration", gate_period_s=0.2, failure_threshold=threshold, triggers_restart=True)


class _QueryCheck(SdkCheck):
    async def query(self, helper: KvHelper, call: str, **arguments: object) -> dict[str, Any] | CheckResult:
        """Return the response of the coordinators, or else the result of the probe."""
        coordinators = self.context.get_shared(Ring).find_coordinators()
        if not coordinators:
            return unknown(Message("the cache was started without coordinators", "缓存启动时未使用 Coordinator"))
        ring = {"coordinators": format_addresses(coordinators), "cluster_name": self.params["cluster_name"]}
        answer = await self.send_request(helper, {"call": call, **ring, **arguments})
        if isinstance(answer, dict) and "error" in answer:
            places = join_messages(", ", (add_remark(node, address) for node, address in coordinators.items()))
            return fail(
                Message(
                    "no response from the coordinator on {}: {}",
                    "{} 上的 Coordinator 无响应：{}",
                    places,
                    answer["error"],
                )
            )
        return answer


class CoordinatorCheck(_QueryCheck):
    """Only reports: the worker keeps serving without a coordinator, and could not start."""

    async def probe(self, subject: CheckSubject) -> CheckResult:
        ring = self.context.get_shared(Ring)
        self._health: str | None = None
        try:
            result = await super().probe(subject)
        except BaseException:
            ring.own_state = None
            raise
        ring.own_state = self._describe_worker(result)
        return result

    async def probe_worker(self, helper: KvHelper) -> CheckResult:
        answer = await self.query(helper, "read_health", address=self.params["address"])
        if isinstance(answer, CheckResult):
            return answer
        self._health = answer["health"]
        return ok(Message("the ring has {} workers", "哈希环中有 {} 个 worker", answer["workers"]))

    def _describe_worker(self, query: CheckResult) -> CheckResult | None:
        address = self.params["address"]
        if self._health is None:
            # An SDK that cannot be used must not hold up the start.
            return untestable(query.detail) if query.passes_gate else None
        if self._health == HEALTHY:
            return ok(Message("{} is in the ring", "{} 在哈希环中", address))
        return fail(
            Message("{} is {} in the ring", "{} 在哈希环中的状态为 {}", address, self._health)
            if self._health
            else Message("{} is not in the ring", "{} 不在哈希环中", address)
        )


class RegistrationCheck(Check):
    """Evaluates the last query of `CoordinatorCheck`, so that one query serves both."""

    async def probe(self, subject: CheckSubject) -> CheckResult:
        return self.context.get_shared(Ring).own_state or unknown(
            Message("no coordinator has responded", "没有 Coordinator 响应")
        )

    async def close(self) -> None:
        # It must not apply to the next instance.
        self.context.get_shared(Ring).own_state = None


class PeersCheck(_QueryCheck):
    """Names the node whose worker makes keys fail here. A restart here would not help, so it only reports."""

    params: PeersParams
    request_share = 0.1
    _suspect = ""
    """The worker that failed last. It is tested first."""

    async def probe_worker(self, helper: KvHelper) -> CheckResult:
        own = self.params["address"]
        peers = choose_peers(list(self.params["nodes"]), self._suspect)
        count = KEYS_PER_WORKER * (len(self.params["nodes"]) + 1)
        answer = await self.query(helper, "find_keys", addresses=[own, *peers], count=count)
        if isinstance(answer, CheckResult):
            return unknown(answer.detail) if answer.status is CheckStatus.FAIL else answer
        keys = answer["keys"]
        peers = [peer for peer in peers if peer in keys]
        for peer in peers:
            result = await self.test_key(helper, keys[peer])
            if result.status is CheckStatus.OK:
                continue
            self._suspect = peer
            if result.status is not CheckStatus.FAIL:
                return result
            own_result = await self.test_key(helper, keys[own]) if own in keys else unknown("")
            return blame_peer(self.params["nodes"][peer], peer, own_result)
        return (
            ok(Message("{} other workers tested", "已测试其他 {} 个 worker", len(peers)))
            if peers
            else not_tested(Message("the ring has no other worker", "哈希环中没有其他 worker"))
        )


def choose_peers(peers: list[str], suspect: str) -> list[str]:
    """Return the workers that one probe tests, the suspect first."""
    shuffled = random.sample(peers, len(peers))
    return sorted(shuffled, key=lambda peer: peer != suspect)[:MAX_PEERS]


def blame_peer(node: str, peer: str, own_result: CheckResult) -> CheckResult:
    """Return the result after a key of another worker has failed. `own_result`: for a key of this node's worker."""
    if own_result.status is not CheckStatus.OK:
        return unknown(Message("the keys of this node's worker fail too", "本节点 worker 上的键同样访问失败"))
    problem = Message(
        "requests for keys on the worker on {} ({}) fail", "访问 {} 上 worker（{}）的键失败", node, peer
    )
    return fail(
        Message(
            "{}, those of this node work; check that worker and the network to {}",
            "{}，本节点的键正常；请检查该 worker 及到 {} 的网络",
            problem,
            node,
        )
    )
