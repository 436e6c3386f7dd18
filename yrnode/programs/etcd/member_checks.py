"""Checks of this node's etcd member. An open port proves nothing: a frozen etcd still accepts connections.

etcd works if it answers a linearizable read. Before it counts as ready, it must also accept a write.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from yrnode.model.check_params import EtcdParams, QuorumParams
from yrnode.model.check_result import CheckResult, Measurements, fail, ok, unknown
from yrnode.model.message import Message, join_messages
from yrnode.model.text import join_names
from yrnode.model.units import MB
from yrnode.policy.components.etcd_member import get_quorum_size
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error
from yrnode.programs.etcd.rejections import LoggedRejections, describe_refusals
from yrnode.store.errors import StoreError, StoreRejected
from yrnode.store.operations import Alarm, Status
from yrnode.util.timing import run_with_timeout

NEARLY_FULL_RATIO = 0.9
_ALARM_ERRORS = ("database space exceeded", "corrupt cluster")


class EtcdReadCheck(Check):
    """A member that responds without a quorum or a leader has not failed: a restart brings no other one back."""

    params: EtcdParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        url = self.params.get("url")
        # With other members, half of the time is left for the second request.
        timeout_s = self.spec.timeout_s / (2 if url else 1)
        try:
            await run_with_timeout(self.context.store.get(self.params["key"]), timeout_s)
        except StoreRejected as e:
            # etcd responds and rejects this client. A restart would not change that.
            return unknown(Message("linearizable read: {}", "线性一致读：{}", e))
        except (StoreError, asyncio.TimeoutError) as e:
            detail = Message(
                "linearizable read: {}", "线性一致读：{}", str(e) or Message("no response in time", "响应超时")
            )
            client = self.context.member_client
            if url is not None and client is not None and await client.is_responding(url):
                return unknown(
                    Message(
                        "no quorum or no leader, but this member responds; {}",
                        "未达到法定人数或没有 leader，但本成员有响应；{}",
                        detail,
                    )
                )
            return classify_request_error(e, detail)
        return ok(Message("linearizable read succeeded", "线性一致读成功"))


class EtcdQuorumCheck(Check):
    """Whether enough members are available. While one is missing, its result names any rejection between them."""

    params: QuorumParams
    _log: LoggedRejections | None = None
    _rejected_since: float | None = None

    async def probe(self, subject: CheckSubject) -> CheckResult:
        result, is_complete = await self._count_members()
        client = self.context.member_client
        if is_complete or client is None:
            self._log = self._rejected_since = None
            return result
        if self._log is None or self._log.instance != subject.instance:
            self._log = LoggedRejections(Path(self.params["log"]), subject.instance)
        rejection = await self.lane.run(self._log.read_rejection) or describe_refusals(client, self.params["others"])
        if not rejection:
            self._rejected_since = None
            return result
        now = time.monotonic()
        self._rejected_since = self._rejected_since or now
        measurements: Measurements = {**result.measurements, "rejected_s": now - self._rejected_since}
        return replace(
            result, detail=Message("{}; {}", "{}；{}", result.detail, rejection), measurements=measurements
        )

    async def _count_members(self) -> tuple[CheckResult, bool]:
        """Return the result, and whether all members are available and have their votes."""
        client = self.context.member_client
        own_url = self.params["peer"]
        others = self.params["others"]
        own = None if client is None else await client.query_peer_port(own_url)
        if client is None or own is None or not own.members:
            return unknown(Message("this member's peer port does not respond", "本成员的 peer 端口无响应")), False
        voters = [member for member in own.members if not member.is_learner]
        if any(own_url in member.peer_urls for member in own.members if member.is_learner):
            return fail(
                Message(
                    "is a learner, and gets its vote when it has copied the data",
                    "当前为 learner，同步完数据后将获得投票权",
                ),
                waits=1.0,
            ), False
        # The only voter may still be listed at an earlier address.
        members = {m.peer_urls[0]: m.label for m in voters if own_url not in m.peer_urls and len(voters) > 1}
        names = {url: node for node, url in others.items()}
        names |= {url: name for url, name in members.items() if url not in names}
        ports = dict(zip(names, await asyncio.gather(*map(client.query_peer_port, names)), strict=True))
        foreign: dict[int, list[str]] = defaultdict(list)
        for node, url in others.items():
            port = ports[url]
            if port is not None and port.is_established and port.cluster_id != own.cluster_id:
                foreign[port.cluster_id].append(node)
        for cluster_id, nodes in foreign.items():
            if len(nodes) >= get_quorum_size(len(others) + 1):
                detail = Message(
                    "member of cluster {:x}, but {} are in cluster {:x}",
                    "属于集群 {:x}，而 {} 属于集群 {:x}",
                    own.cluster_id,
                    join_names(nodes),
                    cluster_id,
                )
                return fail(detail, foreign_members=float(len(nodes))), False
        available_urls = {url for url, port in ports.items() if port and port.cluster_id == own.cluster_id}
        missing = [name for url, name in names.items() if url in members and url not in available_urls]
        size = 1 + len(members)
        available = Message("{0} of {1} members available", "{1} 个成员中有 {0} 个可用", size - len(missing), size)
        if size - len(missing) < get_quorum_size(size):
            return fail(
                Message(
                    "waits for {}: no quorum, {}", "正在等待 {}：未达到法定人数，{}", join_names(missing), available
                ),
                waits=1.0,
            ), False
        return ok(
            available + (Message(", missing: {}", "，缺少：{}", join_names(missing)) if missing else "")
        ), not missing


class EtcdWriteCheck(Check):
    params: EtcdParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        key = self.params["key"]
        value = f"{subject.instance} {time.time_ns()}".encode()
        rejection = ""
        try:
            try:
                await self.context.store.put(key, value)
            except StoreRejected as e:
                if not any(error in str(e) for error in _ALARM_ERRORS):
                    raise
                rejection = str(e)
            stored = await self.context.store.get(key)
        except StoreError as e:
            return classify_request_error(e, Message("write and read: {}", "读写测试：{}", e))
        if rejection:
            # etcd still serves reads and keeps leases, and a restart does not clear the alarm.
            return unknown(
                Message(
                    "linearizable read succeeded, write rejected: {}", "线性一致读成功，写入被拒绝：{}", rejection
                ),
                passes_gate=True,
            )
        if stored is None or stored.value != value:
            return fail(Message("a read after a write did not return the written value", "写入后未读到所写的值"))
        return ok(Message("write and linearizable read succeeded", "写入和线性一致读成功"))


class EtcdAlarmCheck(Check):
    """Checks the alarms of all members and the database size.

    A restart does not help: an alarm remains until it is disarmed.
    """

    params: EtcdParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        try:
            status = await self.context.store.status()
        except StoreError as e:
            return unknown(Message("cannot read the status: {}", "无法读取状态：{}", e))
        quota = status.quota or self.params["quota"]
        size = Message("database {:.1f} of {:.0f} MB", "数据库 {:.1f} / {:.0f} MB", status.db_size / MB, quota / MB)
        if status.alarms:
            return fail(
                Message("{}: etcd rejects writes, {}", "{}：etcd 拒绝写入，{}", format_alarms(status.alarms), size)
            )
        if status.db_size >= NEARLY_FULL_RATIO * quota:
            return fail(
                Message(
                    "{}: etcd will soon reject writes; compact and defragment it",
                    "{}：etcd 即将拒绝写入；请执行压缩和碎片整理",
                    size,
                )
            )
        if status.alarms is None:
            return unknown(Message("{}, cannot read the alarms", "{}，无法读取告警", size))
        return ok(Message("no alarm, {}", "无告警，{}", size))


def format_alarms(alarms: Sequence[Alarm]) -> str:
    return join_messages(
        ", ", (Message("alarm {0} on member {1:x}", "成员 {1:x} 有 {0} 告警", a.kind, a.member) for a in alarms)
    )


def build_alarm_commands(status: Status, etcdctl: str) -> tuple[str, ...]:
    """Return the commands that clear a NOSPACE alarm, in order.

    An operator runs them, because compacting removes history.

    `etcdctl`: the beginning of each command. Empty for other alarms: a corrupt database must be examined first.
    """
    if not status.alarms or any(a.kind != "NOSPACE" for a in status.alarms):
        return ()
    return f"{etcdctl} compact {status.store_version}", f"{etcdctl} defrag", f"{etcdctl} alarm disarm"
