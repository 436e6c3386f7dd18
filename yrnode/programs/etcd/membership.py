"""Prepare the start of this node's etcd member: take the steps of `policy/components/etcd_member.py`.

Example: node c has lost its data while a and b were running. Its old entry is removed from etcd's member list, a new
one is added, and etcd starts as a learner. While it runs, the steps of `policy/components/etcd_nodes.py` follow. A
single member starts with its data, unless they are empty.

Whenever the member is ready, its cluster is saved outside the data directory. This shows later whether a node without
data has lost them or is new.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from yrnode.config.layout import get_etcd_client_url, get_node_directories
from yrnode.model.cause import Cause, Reason
from yrnode.model.etcd_member import (
    LASTING_REJECTION_S,
    EtcdDataState,
    EtcdMemberOperation,
    EtcdMemberStep,
    EtcdMemberView,
    MembershipNotice,
    PeerPortStatus,
    SavedMembership,
)
from yrnode.model.event import EventType
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import RUNNING, ComponentState
from yrnode.model.message import Message, join_messages
from yrnode.model.spec import ComponentSpec
from yrnode.policy.components import etcd_member as policy
from yrnode.policy.components import etcd_nodes
from yrnode.process import json_file
from yrnode.process.instance import Instance
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.base.hooks import HookContext, LifecycleHooks, StartCondition
from yrnode.programs.etcd import etcd_data_dir, etcd_wal, program_choice, source_addresses
from yrnode.programs.etcd.member_list import EtcdContext, MemberList
from yrnode.programs.etcd.rejections import describe_refusals
from yrnode.store import codec
from yrnode.store.connect import connect
from yrnode.store.errors import StoreError
from yrnode.store.etcd_member import EtcdMemberClient, MembershipAnnouncer, PeerPortReply
from yrnode.store.keys import ClusterKeys
from yrnode.util.failure_counts import FAILURES
from yrnode.util.timing import Backoff

log = logging.getLogger("yrnode.node")

MIN_DELAY_S = 0.5
MAX_DELAY_S = 5.0
MAX_RUNNING_DELAY_S = 2.0
HANDOVER_S = 15.0
"""The time for a former member to stop by itself. A leader then hands over its role, which avoids an election."""
MAX_CHANGES = 20
"""Changes of the membership during one start. If other nodes undo them again and again, an operator has to help."""
LOCAL_TIMEOUT_S = 2.0
JOIN_FLAG = "--initial-cluster-state=existing"

STARTS = (EtcdMemberOperation.START, EtcdMemberOperation.CREATE_CLUSTER, EtcdMemberOperation.JOIN_CLUSTER)
EVENTS = {
    EtcdMemberOperation.CREATE_CLUSTER: EventType.ETCD_CLUSTER_CREATED,
    EtcdMemberOperation.JOIN_CLUSTER: EventType.ETCD_MEMBER_JOINING,
    EtcdMemberOperation.SET_DATA_ASIDE: EventType.ETCD_DATA_SET_ASIDE,
    EtcdMemberOperation.REMOVE_MEMBER: EventType.ETCD_MEMBER_REMOVED,
    EtcdMemberOperation.ADD_MEMBER: EventType.ETCD_MEMBER_ADDED,
    EtcdMemberOperation.PROMOTE_MEMBER: EventType.ETCD_MEMBER_PROMOTED,
    EtcdMemberOperation.UPDATE_MEMBER: EventType.ETCD_MEMBER_UPDATED,
}


class EtcdMembership(LifecycleHooks):
    """Keeps this node's member in its cluster."""

    def __init__(self, name: str, context: HookContext) -> None:
        super().__init__(name, context)
        cluster = context.cluster
        node = context.node
        directories = get_node_directories(cluster, node)
        self._etcd: EtcdContext = context.shared[EtcdContext]
        credentials = self._etcd.credentials
        address = cluster.nodes[node].address
        port = cluster.etcd.peer_port
        self._cluster = cluster.cluster
        self._node = node
        self._node_state = context.node_state
        self._client_url = get_etcd_client_url(cluster, node)
        self._directories = directories
        self._data_dir = directories.etcd_data_dir
        self._file = directories.state_dir / etcd_data_dir.MEMBERSHIP_FILE
        self._data_id_key = ClusterKeys(cluster.cluster).etcd_data_id
        self._saved_for: tuple[str, str] | None = None
        self._announcer = MembershipAnnouncer(cluster.cluster, address, port, credentials.server_context())
        self._member_client = EtcdMemberClient(credentials)
        self._members = MemberList(self._member_client, self._etcd.get_cluster, node)
        self._local_store = connect(cluster, [self._client_url], timeout_s=LOCAL_TIMEOUT_S, credentials=credentials)
        self._is_newcomer = bool(context.node_state.cluster.etcd_data_id)
        """The node has become a member while it used the cluster."""
        self._was_replaced = False
        """It was the only member, and has found a later etcd."""
        self._completion: asyncio.Task[None] | None = None
        self._completing: tuple[str, ...] = ()
        """The instance and the nodes that `_completion` was started for."""
        self._preparation: asyncio.Task[Any] | None = None
        self._reported_message = ""
        self._port_statuses: dict[str, PeerPortStatus] = {}
        self._unreachable_since: dict[str, float] = {}
        self._added_flags: tuple[str, ...] = ()

    def extend_check_context(self, context: CheckContext) -> CheckContext:
        """Give the checks their own clients of etcd. The checks of this member need clients that talk to it alone."""
        return replace(context, store=self._local_store, member_client=self._member_client)

    def list_start_conditions(self) -> Sequence[StartCondition]:
        return [
            StartCondition(self._find_successor),
            StartCondition(self._claim_data_dir),
            StartCondition(self._prepare_newcomer),
            StartCondition(self._prepare_member, MAX_DELAY_S),
            StartCondition(self._choose_program),
            StartCondition(self._choose_flags),
        ]

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        return replace(spec, argv=(*spec.argv, *self._added_flags))

    async def _find_successor(self) -> Cause | None:
        was_alone = len(self._members.peer_urls) == 1
        successor = await self._etcd.find_successor()
        self._was_replaced |= was_alone and successor is not None
        return successor

    async def _claim_data_dir(self) -> Cause | None:
        return await asyncio.to_thread(etcd_data_dir.claim_data_dir, self._view.spec, self._context.owner.name)

    async def _prepare_newcomer(self) -> None:
        """Set aside the data of an earlier membership.

        Data of an earlier membership are outdated. And new members must not create a cluster without the old.
        """
        if not (self._is_newcomer or (self._was_replaced and len(self._members.peer_urls) > 1)):
            return
        known = SavedMembership(etcd_data_id=self._node_state.cluster.etcd_data_id)
        await asyncio.to_thread(json_file.write_json, self._file, codec.dump_record(known))
        with contextlib.suppress(FileNotFoundError):
            await asyncio.to_thread(etcd_data_dir.set_data_aside, self._data_dir)
            cause = Cause(
                Reason.ETCD_MEMBERSHIP,
                Message("has data of an earlier membership", "留有此前成员身份的数据"),
                "",
                ETCD_COMPONENT,
            )
            self._emit_event(EventType.ETCD_DATA_SET_ASIDE, cause)
        self._is_newcomer = self._was_replaced = False

    async def _prepare_member(self) -> Cause | None:
        """Wait until the member can start. Return a cause if it cannot start at all."""
        self.argument_values = {}
        self._preparation = asyncio.current_task()
        self._port_statuses = {}
        self._unreachable_since = {}
        cause = self._view.cause
        added_id = 0
        changes = 0
        backoff = Backoff(MIN_DELAY_S, MAX_DELAY_S)
        was_removed = cause is not None and cause.reason is Reason.ETCD_MEMBERSHIP
        try:
            while self._view.state is ComponentState.CLEANING and self._node in self._members.peer_urls:
                if len(self._members.peer_urls) == 1:
                    await self._prepare_single_member()
                    return None
                view = await self._create_view(was_removed, added_id)
                if view.peer_urls != self._members.peer_urls:
                    continue
                step = policy.decide_step(view)
                is_waiting = step.operation is EtcdMemberOperation.WAIT
                await (self._announce_membership(view) if is_waiting else self._announcer.stop_announcing())
                if is_waiting:
                    self._report_waiting(self._add_refusals(step.cause))
                    await asyncio.sleep(MIN_DELAY_S)
                    continue
                if step.operation in STARTS:
                    await asyncio.to_thread(etcd_data_dir.write_owner, self._data_dir, self._cluster, self._node)
                    self._allow_start(view, step)
                    self._node_state.set_cause(ETCD_COMPONENT, cause)
                    return None
                if changes == MAX_CHANGES:
                    message = Message(
                        "cannot join its cluster: {} changes of the member list had no effect",
                        "无法加入集群：对成员列表的 {} 次修改均未生效",
                        MAX_CHANGES,
                    )
                    return Cause(Reason.ETCD_MEMBERSHIP, message, str(step.cause), ETCD_COMPONENT)
                try:
                    added_id = await self._change_membership(view, step)
                    changes += 1
                    backoff.reset()
                except (StoreError, OSError) as e:
                    message = Message("{}; retrying", "{}；正在重试", step.cause.message)
                    self._report_waiting(replace(step.cause, message=message, detail=str(e)))
                    await asyncio.sleep(backoff.next_s())
        finally:
            await self._announcer.stop_announcing()
        return None

    async def _choose_program(self) -> Cause | None:
        """Choose the etcd program for this start.

        The data may have changed since the spec was built. A member that joins gets those of its cluster.
        """
        spec = self._view.spec
        if not spec.program_choices:
            return None
        is_joining = JOIN_FLAG in self.argument_values.values()
        version = await self._members.read_cluster_version() if is_joining else ""
        choose = program_choice.choose_program
        program = await asyncio.to_thread(choose, spec.program_choices, spec.env, self._directories, version)
        self.argument_values = {**self.argument_values, spec.argv[0]: program}
        if program != (first := spec.program_choices[0]):
            log.warning("etcd: starting %s, because %s has an unknown or incompatible version", program, first)
        return await asyncio.to_thread(program_choice.check_data, program, spec.env, self._data_dir)

    async def _choose_flags(self) -> None:
        """Choose the flags that depend on the program's version. No revision has them, so they need no rollout."""
        spec = self._view.spec
        program = tuple(self.argument_values.get(word, word) for word in spec.program)
        arguments = spec.argv[len(program) :]
        self._added_flags = await asyncio.to_thread(source_addresses.choose_flags, program, arguments, spec.env)

    async def _prepare_single_member(self) -> None:
        """Prepare the start of the only member.

        Without data it gets a token of its own, from which etcd derives the IDs that it then keeps in its data.

        With the IDs of an earlier cluster that began on this node, it would follow the leader of that one.
        """
        if await asyncio.to_thread(etcd_wal.is_wal_unused, self._data_dir / "member/wal"):
            await asyncio.to_thread(etcd_data_dir.set_data_aside, self._data_dir)
            self._emit_event(EventType.ETCD_DATA_SET_ASIDE, policy.INTERRUPTED_FIRST_START)
        # etcd itself reports a directory that cannot be read.
        with contextlib.suppress(OSError):
            if await asyncio.to_thread(etcd_data_dir.get_data_state, self._data_dir) is not EtcdDataState.COMPLETE:
                token = f"--initial-cluster-token={self._cluster}"
                self.argument_values = {token: f"{token}-{secrets.token_hex(8)}"}

    async def _create_view(self, was_removed: bool, added_id: int) -> EtcdMemberView:
        peer_urls = self._members.peer_urls
        others = [node for node in peer_urls if node != self._node]
        replies = await asyncio.gather(*(self._member_client.query_peer_port(peer_urls[node]) for node in others))
        active = await self._members.find_active_cluster(include_own=False)
        now = time.monotonic()
        for node, reply in zip(others, replies, strict=True):
            status = self._get_port_status(reply, peer_urls[self._node])
            self._port_statuses[node] = policy.merge_port_status(self._port_statuses.get(node), status)
            if status is PeerPortStatus.UNREACHABLE:
                self._unreachable_since.setdefault(node, now)
            else:
                self._unreachable_since.pop(node, None)
        # Read again each time: an operator may have removed the file.
        saved = await asyncio.to_thread(etcd_data_dir.load_membership, self._directories.state_dir)
        identity = await asyncio.to_thread(etcd_wal.read_wal_identity, self._data_dir / "member/wal")
        is_current = self._etcd.has_current_nodes()
        advice = (
            "if all nodes have lost the data, begin with an empty etcd: yrnode stop etcd on all of them; then "
            f"move {self._data_dir} and {self._file} away on each; then yrnode start etcd on all"
        )
        return EtcdMemberView(
            self._node,
            peer_urls,
            await asyncio.to_thread(etcd_data_dir.get_data_state, self._data_dir),
            saved,
            identity or (0, 0),
            was_removed,
            {node: self._port_statuses[node] for node in others},
            {node: now - since for node, since in self._unreachable_since.items()},
            active,
            added_id,
            # While the daemon reads etcd, a member has only answered too late.
            advice="" if is_current else advice,
            has_current_revision=is_current,
            responding_members=await self._members.list_responding_members(active) if active else frozenset(),
        )

    def _get_port_status(self, reply: PeerPortReply | None, own_url: str) -> PeerPortStatus:
        if reply is None:
            return PeerPortStatus.UNREACHABLE
        if reply.notice is not None:
            is_new = reply.notice is MembershipNotice.NEW and reply.yrnode_cluster == self._cluster
        else:
            lists_this_node = any(own_url in member.peer_urls for member in reply.members)
            is_new = lists_this_node and not reply.is_established
        return PeerPortStatus.NEW if is_new else PeerPortStatus.ESTABLISHED

    def _allow_start(self, view: EtcdMemberView, step: EtcdMemberStep) -> None:
        if step.operation is EtcdMemberOperation.JOIN_CLUSTER:
            arguments = self._view.spec.argv
            configured = next(argument for argument in arguments if argument.startswith("--initial-cluster="))
            self.argument_values = {
                configured: f"--initial-cluster={policy.format_initial_cluster(view, step.members)}",
                "--initial-cluster-state=new": JOIN_FLAG,
            }
        if step.operation is not EtcdMemberOperation.START:
            self._emit_event(EVENTS[step.operation], step.cause)
        self._reported_message = ""

    async def _announce_membership(self, view: EtcdMemberView) -> None:
        """Report on the peer port whether this node is new, which the other nodes need for their own decisions."""
        try:
            await self._announcer.announce(policy.choose_membership_notice(view))
        except OSError as e:
            log.warning("etcd: cannot listen on the peer port while waiting for other members: %s", e.strerror)

    def _add_refusals(self, cause: Cause) -> Cause:
        """Add why other nodes count as unreachable although their ports are open."""
        others = {node: url for node, url in self._members.peer_urls.items() if node != self._node}
        lasting = {
            node: others[node]
            for node, since in self._unreachable_since.items()
            if node in others and time.monotonic() - since >= LASTING_REJECTION_S
        }
        is_lasting = bool(describe_refusals(self._member_client, lasting))
        detail = join_messages("; ", (describe_refusals(self._member_client, others), cause.detail))
        return replace(cause, reason=Reason.ETCD_MEMBERS_REJECTED if is_lasting else cause.reason, detail=detail)

    def _report_waiting(self, cause: Cause) -> None:
        if self._view.state is ComponentState.CLEANING:
            self._node_state.set_cause(ETCD_COMPONENT, cause)
        if cause.message != self._reported_message:
            self._reported_message = cause.message
            self._emit_event(EventType.ETCD_MEMBER_WAITING, cause)
        self._node_state.wake.set()

    def _emit_event(self, event: EventType, cause: Cause) -> None:
        self._context.events.emit(ETCD_COMPONENT, event, cause)

    async def _change_membership(self, view: EtcdMemberView, step: EtcdMemberStep) -> int:
        """Return the ID of the member that was added, or 0. Raises StoreError or OSError."""
        added_id = 0
        if step.operation is EtcdMemberOperation.SET_DATA_ASIDE:
            await asyncio.to_thread(etcd_data_dir.set_data_aside, self._data_dir)
        elif view.active_cluster is not None:
            added_id = await self._members.change_members(view.active_cluster, step)
        self._emit_event(EVENTS[step.operation], step.cause)
        return added_id

    def observe_instance(self, instance: Instance) -> None:
        self._start_completion(instance.id)

    def _start_completion(self, instance: str) -> None:
        """Begin to complete the member list, once for each instance, and again after each change of `etcd.nodes`."""
        nodes = tuple(self._members.peer_urls)
        if len(nodes) > 1 and self._completing != (instance, *nodes):
            self._completing = (instance, *nodes)
            if self._completion is not None:
                self._completion.cancel()
            self._completion = asyncio.create_task(self._complete_member_list(), name="etcd member list")

    async def _complete_member_list(self) -> None:
        """Take the steps of the running member until none is left."""
        backoff = Backoff(MIN_DELAY_S, MAX_RUNNING_DELAY_S)
        remove_at: float | None = None
        while True:
            await asyncio.sleep(backoff.next_s())
            if self._view.state not in RUNNING:
                return
            if (active := await self._members.find_active_cluster(include_own=True)) is None:
                continue
            peer_urls = self._members.peer_urls
            is_current = self._etcd.has_current_nodes()
            if (step := etcd_nodes.decide_running_step(self._node, peer_urls, active, is_current)) is None:
                return
            if step.operation is EtcdMemberOperation.REMOVE_MEMBER:
                remove_at = remove_at or time.monotonic() + HANDOVER_S
                if time.monotonic() < remove_at and await self._members.list_responding_members(active):
                    continue
            if step.operation is not EtcdMemberOperation.WAIT:
                try:
                    with FAILURES.attempt("change the members of etcd", StoreError):
                        await self._members.change_members(active, step)
                    self._emit_event(EVENTS[step.operation], step.cause)
                except StoreError as e:
                    log.info("etcd: %s failed, retrying: %s", step.operation.value, e)

    async def save_state(self) -> None:
        """Save the cluster of the ready member, once for each instance and whenever etcd's data are replaced."""
        if self._view.state in RUNNING:
            self._start_completion(self._view.instance)
        current = self._view.instance, self._node_state.cluster.etcd_data_id
        if self._view.state is not ComponentState.READY or self._saved_for == current:
            return
        membership = await self._member_client.get_membership(self._client_url, self._data_id_key)
        version = (await self._member_client.read_versions(self._client_url)).member
        if membership is None or not membership.etcd_data_id:
            return
        saved = await asyncio.to_thread(etcd_data_dir.load_membership, self._directories.state_dir)
        membership = replace(membership, etcd_version=version)
        if membership != saved:
            try:
                with FAILURES.attempt(f"save {self._file}", OSError):
                    await asyncio.to_thread(json_file.write_json, self._file, codec.dump_record(membership))
            except OSError as e:
                log.warning("cannot write %s: %s", e.filename, e.strerror)
                return
        if version and membership.etcd_data_id == current[1]:
            self._saved_for = current

    async def close(self) -> None:
        for task in (self._preparation, self._completion):
            if task is not None and not task.done():
                task.cancel()
                await asyncio.wait({task})
        await self._announcer.stop_announcing()
        await self._member_client.close()
        await self._local_store.close()
