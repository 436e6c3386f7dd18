"""Continue with a new etcd on this node, after the machines of the old one have died.

This node saves a revision with itself as `etcd.nodes`. The rest is what follows any loss of etcd's data: the nodes
write back their records, and the workers restart. The other nodes find the new etcd with their `EtcdFinder`.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

from yrnode.config.etcd_nodes_text import set_etcd_node
from yrnode.config.layout import get_node_directories
from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import EventType
from yrnode.model.identity import Requester
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import Name, Text
from yrnode.model.replacement import find_successors
from yrnode.model.revision import Revision, get_number
from yrnode.node.coordination.cluster_sync import ClusterSync
from yrnode.node.coordination.etcd_finder import EtcdFinder
from yrnode.node.operator.operator_requests import create_causes
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.policy.revisions import etcd_recovery as policy
from yrnode.programs.etcd import etcd_data_dir
from yrnode.programs.etcd.preflight_certificates import find_foreign_certificates

if TYPE_CHECKING:
    from yrnode.interface.etcd_recovery import EtcdRecoveryJson

COMMAND = "recover-etcd"
STEP_TIMEOUT_S = 120.0
POLL_S = 0.1


@dataclass(frozen=True)
class RecoveryRequest:
    follow: Annotated[Name, Doc("use the new etcd on this node, instead of starting one")] = ""
    reason: Annotated[Text, Doc("the reason, which is recorded in the events")] = ""
    dry_run: Annotated[bool, Doc("only return what would happen")] = False


class EtcdRecovery:
    """Handles `recover-etcd` requests, one at a time. A request may raise UsageError or RequestRejected."""

    def __init__(self, sync: RevisionSync, cluster_sync: ClusterSync, finder: EtcdFinder) -> None:
        self._sync = sync
        self._library = sync.library
        self._state = sync.node_state
        self._cluster_sync = cluster_sync
        self._finder = finder
        self._lock = asyncio.Lock()

    async def handle_request(self, request: RecoveryRequest, requester: Requester) -> EtcdRecoveryJson:
        if self._library.current.cluster.etcd.external:
            raise UsageError(f"{COMMAND}: this cluster has an external etcd, which yrnode does not start")
        if not self._state.may_use_address:
            raise RequestRejected(f"{COMMAND}: this node's address is not known to be unique; see yrnode status")
        if self._lock.locked():
            raise RequestRejected(f"{COMMAND}: it already runs on this node; see yrnode status")
        async with self._lock:
            handle = self._follow_node if request.follow else self._recover
            return await handle(request, requester)

    async def _recover(self, request: RecoveryRequest, requester: Requester) -> EtcdRecoveryJson:
        state = self._state
        connections = await self._finder.search_nodes()
        snapshot = state.create_snapshot(time.monotonic())
        if blocker := policy.find_recovery_blocker(connections, snapshot):
            raise RequestRejected(f"{COMMAND}: {blocker}")
        lost = policy.list_lost_members(connections, snapshot)
        if state.node_name in snapshot.revisions.spares.machines:
            raise RequestRejected(f"{COMMAND}: this node is a spare; run this command on another node")
        revision = await asyncio.to_thread(self._create_revision, state.node_name, requester)
        if problem := await asyncio.to_thread(self._find_host_problem, revision):
            raise RequestRejected(f"{COMMAND}: etcd cannot run on this node: {problem}")
        answer: EtcdRecoveryJson = {
            "node": state.node_name,
            "revision": revision.number,
            "lost_nodes": list(lost),
            "effects": list(self._describe_effects(lost, policy.is_cut_off(connections))),
            "next_steps": list(self._list_next_steps()),
            "done": not request.dry_run,
        }
        if request.dry_run:
            return answer
        cause, origin = create_causes(state, COMMAND, requester, request.reason)
        await self._start_member(revision, cause)
        self._sync.events.emit(ETCD_COMPONENT, EventType.OPERATOR_RECOVER_ETCD, origin)
        await self._wait_for_revision(revision.id)
        # No node saves fences, so the earlier ones were lost with etcd.
        for node in dict.fromkeys((*lost, *snapshot.cluster.fences)):
            if node not in state.cluster.nodes:
                await self._cluster_sync.fence_node(node, requester.user, cause.message, stops_ranks=node in lost)
        return answer

    def _create_revision(self, node: str, requester: Requester) -> Revision:
        """Create the revision in which this node is etcd's only member. The call blocks."""
        current = self._library.current.revision
        # A former spare has the name of the replaced node in the text.
        successors = find_successors(self._library.renderer.list_replacements(current))
        text = set_etcd_node(current.text, next((old for old, new in successors.items() if new == node), node))
        applied_by = f"{requester.describe(node)}, with {COMMAND}"
        number = current.number + policy.REVISION_STEP
        return replace(current, number=number, text=text, applied_by=applied_by, applied_at=time.time())

    def _find_host_problem(self, revision: Revision) -> str:
        """Return why this host cannot run the revision's etcd, or an empty string. The call blocks."""
        renderer = self._library.renderer
        try:
            loaded = replace(self._library.current, revision=revision, cluster=renderer.parse_revision(revision))
            (spec,) = renderer.render_revision(loaded, loaded).list_specs(ETCD_COMPONENT)
        except (UsageError, ValueError) as e:
            return str(e).splitlines()[0]
        cluster = loaded.cluster
        if not shutil.which(spec.argv[0], path=spec.env.get("PATH")):
            return f"bin.etcd: {spec.argv[0]} is not installed"
        if finding := next(find_foreign_certificates(cluster, renderer.node), None):
            return finding.line
        data_dir = get_node_directories(cluster, renderer.node).etcd_data_dir
        return etcd_data_dir.find_other_owner(data_dir, cluster.cluster, renderer.node)

    def _describe_effects(self, lost: tuple[str, ...], is_cut_off: bool) -> Iterator[str]:
        cluster = self._library.current.cluster
        if is_cut_off:
            yield "CAUTION: no other node responds, so this node's own network may have failed"
        yield f"fences {', '.join(lost)}; a node that rejoins starts its ranks only after: yrnode start NODE"
        yield "the nodes write their saved records to the new etcd"
        if cluster.datasystem.enabled:
            restarts_ranks = cluster.datasystem.on_worker_restart == "group"
            ranks = "OUTAGE: their ranks restart with them" if restarts_ranks else "running ranks continue"
            yield f"the workers restart, and the cached blocks are lost; {ranks}"

    def _list_next_steps(self) -> Iterator[str]:
        etcd = self._library.current.cluster.etcd
        node = self._state.node_name
        if etcd.tls is None:
            yield f"etcd has no certificates, so run on every other node: yrnode {COMMAND} --follow {node}"
        if etcd.auth:
            yield "create the users of etcd again, and enable authentication"
        yield f"set etcd.nodes to {node} and two more nodes in your cluster file, and run: yrnode apply --rollout"

    async def _start_member(self, revision: Revision, cause: Cause) -> None:
        """Start a new etcd on this node.

        The old data go first: with them, a single member would wait for the dead ones for ever.
        """
        state = self._state
        data_dir = get_node_directories(self._library.current.cluster, state.node_name).etcd_data_dir
        was_member = ETCD_COMPONENT in state.components
        try:
            if was_member:
                state.request_stop(ETCD_COMPONENT, cause)
                state.wake.set()
                await _wait_for("the old etcd to stop", self._is_member_stopped)
            with contextlib.suppress(FileNotFoundError):
                await asyncio.to_thread(etcd_data_dir.set_data_aside, data_dir)
            async with self._sync.lock, self._library.save_ahead(revision):
                await self._sync.load_revisions(revision.id)
        except OSError as e:
            raise RequestRejected(f"{COMMAND}: cannot write {e.filename}: {e.strerror}; run it again") from None
        finally:
            if was_member:
                state.request_restart(ETCD_COMPONENT, cause)
                state.wake.set()
        self._finder.update_endpoints()

    def _is_member_stopped(self) -> bool:
        return self._state.components[ETCD_COMPONENT].state is ComponentState.STOPPED

    async def _wait_for_revision(self, revision: str) -> None:
        state = self._state

        def is_current() -> bool:
            is_loaded = state.cluster.current_id == state.revisions.current
            return state.cluster_synced and is_loaded and get_number(state.revisions.current) >= get_number(revision)

        await _wait_for("the new etcd", is_current)

    async def _follow_node(self, request: RecoveryRequest, requester: Requester) -> EtcdRecoveryJson:
        state = self._state
        node = request.follow
        nodes = self._library.get_running_cluster().nodes
        if node not in nodes:
            raise UsageError(f"{COMMAND}: no node {node!r} in the cluster; there are: {', '.join(nodes)}")
        await self._finder.search_nodes()
        search = state.etcd_search
        is_followed = state.cluster_synced and node in state.names.component_nodes.get(ETCD_COMPONENT, ())
        if search.successor != node and not is_followed:
            advice = f"first run there: yrnode {COMMAND} --confirm-off"
            raise RequestRejected(f"{COMMAND}: no etcd with a newer revision responds on {node}; {advice}")
        if search.successor == node and not request.dry_run:
            # An open etcd does not get a text that has a secret.
            own = await asyncio.to_thread(self._create_revision, node, requester)
            if own.id == search.revision:
                await asyncio.to_thread(self._library.files.save_text, own)
            origin = create_causes(state, COMMAND, requester, request.reason)[1]
            self._sync.events.emit(ETCD_COMPONENT, EventType.OPERATOR_RECOVER_ETCD, origin)
            await self._finder.trust_node(node)
            await self._wait_for_revision(search.revision)
        return {
            "node": node,
            "revision": get_number(search.revision or state.revisions.current),
            "lost_nodes": [],
            "effects": ["this node takes its configuration from that etcd, and runs the programs that it names"],
            "next_steps": [],
            "done": not request.dry_run,
        }


async def _wait_for(subject: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + STEP_TIMEOUT_S
    while not condition():
        if time.monotonic() >= deadline:
            raise RequestRejected(f"{COMMAND}: stopped waiting for {subject}; see yrnode status")
        await asyncio.sleep(POLL_S)
