"""The checks of a worker that uses etcd: its own key there, its address in the ring, and the keys of its peers.

A worker that is missing there still reports "liveness check success". After an outage of etcd it needs about 10 s to
register again, so failures count only once etcd has been available for the check's own threshold.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from yrnode.model.check_params import PeersParams, WorkerParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, not_tested, ok, unknown, untestable
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import Check, CheckContext, CheckSubject
from yrnode.programs.datasystem.ring_checks import blame_peer, choose_peers
from yrnode.programs.datasystem.worker_kv import KvHelper, SdkCheck, create_key
from yrnode.store.datasystem import (
    UNKNOWN_STATE,
    DatasystemKeys,
    RingMember,
    parse_ring,
    parse_topology,
    parse_worker_state,
)
from yrnode.store.errors import StoreError
from yrnode.store.operations import KeyValue
from yrnode.util.timing import run_with_timeout

REREAD_S = 60.0
"""The ring is read again after this time even if its revision is the same: etcd may have been replaced."""


class WorkerRegistrationCheck(Check):
    params: WorkerParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        keys = DatasystemKeys(self.params["cluster_name"])
        address = self.params["address"]
        try:
            # Ends before the probe's own timeout, which would count as a failure of the worker.
            result = await run_with_timeout(self._find_worker(keys, address), self.spec.timeout_s * 0.75)
        except StoreError as e:
            return unknown(Message("etcd request failed: {}", "etcd 请求失败：{}", e))
        except asyncio.TimeoutError:
            return unknown(Message("etcd does not respond in time", "etcd 响应超时"))
        available_s = self.context.get_etcd_available_s()
        if result.status is not CheckStatus.FAIL or available_s >= self.spec.period_s * self.spec.failure_threshold:
            return result
        reason = Message(
            "not counted, etcd has been available for only {:.0f} s",
            "etcd 恢复可用仅 {:.0f} 秒，本次不计",
            available_s,
        )
        return replace(result, status=CheckStatus.UNKNOWN, detail=Message("{}; {}", "{}；{}", result.detail, reason))

    async def _find_worker(self, keys: DatasystemKeys, address: str) -> CheckResult:
        key = keys.worker(address)
        found = await self.context.store.get(key)
        if found is None:
            return fail(Message("{} is missing in etcd", "etcd 中缺少 {}", key))
        try:
            state = parse_worker_state(found.value)
        except ValueError as e:
            return untestable(Message("{} in etcd cannot be decoded: {}", "无法解析 etcd 中的 {}：{}", key, e))
        if state == "ready":
            return ok(Message("{}: ready", "{}：就绪", key))
        return fail(Message("{}: {!r} instead of ready", "{}：状态为 {!r}，而非 ready", key, state))


class WorkerRingCheck(WorkerRegistrationCheck):
    """The same check with the ring as the place where the worker must be registered."""

    _ring: RingReader | None = None

    async def _find_worker(self, keys: DatasystemKeys, address: str) -> CheckResult:
        self._ring = self._ring or RingReader(self.context, keys)
        try:
            members = await self._ring.read_members()
        except ValueError as e:
            return untestable(Message("the ring in etcd cannot be decoded: {}", "无法解析 etcd 中的哈希环：{}", e))
        if members is None:
            return fail(Message("the ring is missing in etcd", "etcd 中缺少哈希环"))
        member = members.get(address)
        if member is not None and member.state == UNKNOWN_STATE:
            return untestable(
                Message("the state of {} in the ring cannot be decoded", "无法解析 {} 在哈希环中的状态", address)
            )
        if member is not None and member.owns_keys:
            return ok(Message("{} is in the ring", "{} 在哈希环中", address))
        return fail(
            Message("{} is not in the ring", "{} 不在哈希环中", address)
            + (Message(": its state is {}", "：其状态为 {}", member.state) if member else "")
        )


class RingReader:
    """The ring grows with the cluster and rarely changes, so its value is read only if its revision has changed."""

    def __init__(self, context: CheckContext, keys: DatasystemKeys) -> None:
        self._store = context.store
        self._get_time = context.loop_monitor.get_time
        self._parsers = {keys.ring: parse_ring, keys.topology: parse_topology}
        self._ring: KeyValue | None = None
        self._read_at = 0.0
        self._members: dict[str, RingMember] = {}

    async def read_members(self) -> dict[str, RingMember] | None:
        """Return the ring's members by address, or None without a ring.

        Raises StoreError, and ValueError for an unknown format.
        """
        found = [await self._store.get(key, keys_only=True) for key in self._parsers]
        # After a change of the datasystem's version, both keys may exist.
        ring = max(filter(None, found), key=lambda kv: kv.mod_revision, default=None)
        if ring is None:
            return None
        if ring != self._ring or self._get_time() - self._read_at >= REREAD_S:
            whole = await self._store.get(ring.key)
            self._members = self._parsers[ring.key](whole.value) if whole else {}
            self._ring, self._read_at = ring, self._get_time()
        return self._members


class WorkerPeersCheck(SdkCheck):
    """Names the node whose worker makes keys fail here. A restart here would not help, so it only reports.

    Up to datasystem 0.8, a key that ends with the ID of a worker belongs to that worker, so each one can be tested.
    With 0.9, only a missing registration shows which one it is.
    """

    params: PeersParams
    request_share = 0.1

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._keys = DatasystemKeys(self.params["cluster_name"])
        self._ring = RingReader(context, self._keys)
        self._suspect = ""
        """The worker that failed last. It is tested first."""

    async def probe_worker(self, helper: KvHelper) -> CheckResult:
        try:
            members = await self._ring.read_members() or {}
            peers = [peer for peer in self.params["nodes"] if peer in members and members[peer].owns_keys]
            for peer in choose_peers(peers, self._suspect):
                result = await self._test_peer(helper, peer, members[peer].key_suffix)
                if result.status is not CheckStatus.OK:
                    self._suspect = peer
                    return result
        except (StoreError, ValueError) as e:
            return unknown(Message("cannot read the ring: {}", "无法读取哈希环：{}", e))
        return (
            ok(Message("{} other workers in the ring", "哈希环中另有 {} 个 worker", len(peers)))
            if peers
            else not_tested(Message("the ring has no other worker", "哈希环中没有其他 worker"))
        )

    async def _test_peer(self, helper: KvHelper, peer: str, key_suffix: str) -> CheckResult:
        node = self.params["nodes"][peer]
        if not key_suffix:
            if await self.context.store.get(self._keys.worker(peer)):
                return ok("")
            problem = Message(
                "requests for keys on the worker on {} ({}) fail: it is not registered",
                "访问 {} 上 worker（{}）的键失败：该 worker 未注册",
                node,
                peer,
            )
            return fail(
                Message(
                    "{}; check that worker and the network to {}", "{}；请检查该 worker 及到 {} 的网络", problem, node
                )
            )
        result = await self.test_key(helper, create_key(), key_suffix)
        if result.status is not CheckStatus.FAIL:
            return result
        return blame_peer(node, peer, await self.test_key(helper, create_key()))
