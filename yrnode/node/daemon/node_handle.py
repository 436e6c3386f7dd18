"""What the API can read from this node and request of it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.config.cluster import Cluster
from yrnode.model.cluster import OperatorCommand
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import EventType
from yrnode.model.identity import DaemonIdentity, Requester
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message
from yrnode.model.npu import NodeNpus
from yrnode.model.restart_check import RestartCheck, RestartQuery
from yrnode.model.revision import name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic import NodeTraffic, sum_open_requests
from yrnode.model.traffic_check import RelayEvidence
from yrnode.node.daemon.daemon_feature import FeatureSet
from yrnode.node.daemon.etcd_recovery import EtcdRecovery, RecoveryRequest
from yrnode.node.daemon.supervisor import Supervisor
from yrnode.node.operator import cluster_records, operator_requests, restart_check
from yrnode.node.operator.apply import ApplyRequest, apply_revision
from yrnode.node.operator.named_keys import AddKeyRequest, KeyCommands, ListKeysRequest, RevokeKeyRequest
from yrnode.node.operator.replace import ReplaceRequest, replace_node
from yrnode.node.operator.rollout_requests import RollbackRequest, RolloutStep, request_rollback, request_rollout
from yrnode.node.reporting.access_log_watch import AccessLogWatch
from yrnode.node.reporting.peer_traffic import PeerTraffic
from yrnode.node.revisions.history import HistoryRequest, describe_revisions
from yrnode.node.routing.draining import MAX_DRAIN_TIMEOUT_S
from yrnode.node.routing.relay_evidence import TrafficQuery, build_evidence
from yrnode.policy.operator import verbs
from yrnode.policy.operator.impact import (
    list_groups_to_check,
    list_groups_to_drain,
    validate_drained_stop,
    validate_request,
)
from yrnode.programs.specs import list_output_files
from yrnode.store.errors import StoreError
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.metrics import Metrics

if TYPE_CHECKING:
    from yrnode.interface.backup import ExportedRecordsJson, MergedRecordsJson
    from yrnode.interface.control import ControlImpactJson, DrainImpactJson, RecordedJson
    from yrnode.interface.etcd_recovery import EtcdRecoveryJson
    from yrnode.interface.keys import AddedKeyJson, KeyListJson, KeyPlanJson, RevokedKeyJson
    from yrnode.interface.revisions import AppliedJson, ComparisonJson, RevisionJson, RolloutPlanJson
    from yrnode.interface.spares import ReplacementPlanJson

ROLLOUT_LASTS_S = 3.0
"""A running `yrnode rollout` reads the status more often than this."""


@dataclass(frozen=True)
class NodeHandle:
    """The daemon as the API uses it, on the thread of the event loop.

    `requester` and `reason` go into events. With `dry_run`, a request only returns what it would do. It raises
    UsageError for an unknown target, and RequestRejected for what is not possible at present.
    """

    identity: DaemonIdentity
    events: EventLog
    metrics: Metrics
    supervisor: Supervisor
    features: FeatureSet
    etcd_recovery: EtcdRecovery
    peer_traffic: PeerTraffic
    access_log: AccessLogWatch

    def get_running_cluster(self) -> Cluster:
        return self.supervisor.revisions.library.get_running_cluster()

    async def collect_traffic(self) -> dict[str, NodeTraffic | str]:
        """Return for each node its traffic report, or why there is none."""
        absent = self.supervisor.node_state.absent_nodes
        others = await self.peer_traffic.read_reports(self.get_running_cluster(), absent)
        return {self.identity.node: self.report_traffic(), **others}

    def report_traffic(self) -> NodeTraffic:
        """Return the traffic of this node alone."""
        now = time.monotonic()
        open_requests = sum_open_requests(usage.busiest_clients for usage in self.supervisor.node_state.relay_usage)
        return replace(
            self.access_log.extend_report(self.metrics.traffic.build_report(now), time.time()),
            relay=self.supervisor.node_state.relay_counts,
            holds_address=self.supervisor.node_state.holds_router_address,
            recorded_groups=self.supervisor.node_state.recorded_groups,
            busiest_clients=dict(open_requests),
            open_by_key=self.supervisor.node_state.open_by_key,
        )

    async def collect_npus(self) -> dict[str, NodeNpus | str]:
        """Return for each node its report of the NPUs, or why there is none."""
        absent = self.supervisor.node_state.absent_nodes
        others = await self.peer_traffic.read_npus(self.get_running_cluster(), absent)
        return {self.identity.node: self.report_npus(), **others}

    def report_npus(self) -> NodeNpus:
        """Return the NPUs of this node alone."""
        sample = self.supervisor.node_state.npus
        return NodeNpus(sample.devices, min(time.monotonic() - sample.at, DAY_S)) if sample else NodeNpus()

    def create_snapshot(self) -> Snapshot:
        """Return the observed state. It must be cheap, because every request calls it."""
        return self.supervisor.create_snapshot()

    def is_alive(self) -> bool:
        """Whether the reconcile loop is running."""
        return self.supervisor.is_alive()

    def log_paths(self, name: str) -> list[Path]:
        """Return the log files of a component, oldest first, in a thread. Raises UsageError for an unknown name."""
        return list_output_files(verbs.get_component(name, self.supervisor.node_state).spec)

    async def request_control(
        self,
        request: str,
        target: str,
        requester: Requester,
        reason: str,
        dry_run: bool,
        drain_s: float = 0.0,
        force: bool = False,
    ) -> ControlImpactJson:
        """Handle one of CONTROL_VERBS. It is accepted when this returns, but may not be carried out yet.

        `drain_s`: how long a stop or restart waits for unfinished requests. `force`: a restart skips the host checks.
        """
        self._require_control()
        state = self.supervisor.node_state
        groups = self.supervisor.groups
        if not 0 <= drain_s <= MAX_DRAIN_TIMEOUT_S:
            raise UsageError(f"{request}: the drain timeout must be from 0 s to {MAX_DRAIN_TIMEOUT_S:g} s")
        if dry_run and verbs.VERBS[request].starts:
            await self.compare_own_file()
        checks = await self._check_restart(target) if verbs.VERBS[request] is verbs.RESTART and not force else {}
        resolved = verbs.resolve_request(request, target, state.create_snapshot(0.0))
        if resolved.verb is verbs.STOP and drain_s:
            validate_drained_stop(resolved)
        impact = operator_requests.describe_impact(resolved, validate_request(resolved), not dry_run)
        restart_check.reject_failing_start(target, checks)
        drained = list_groups_to_drain(resolved) if drain_s else []
        answer: ControlImpactJson = {
            **impact,
            "drained_groups": drained,
            "drain_s": drain_s,
            "unfinished_requests": None,
            "check_notes": restart_check.describe_gaps(checks),
            "successors": operator_requests.list_successors(resolved),
        }
        if dry_run:
            if resolved.verb is verbs.STOP:
                answer["unfinished_requests"] = await self.supervisor.routing.draining.count_requests(
                    impact["groups"]
                )
            return answer
        cause, origin = operator_requests.create_causes(state, request, requester, reason)
        if resolved.verb is verbs.FENCE:
            # Nothing was done unless etcd has confirmed it.
            await groups.cluster_sync.fence_node(target, requester.user, state.redact(reason))
        else:
            command = OperatorCommand(request, state.redact(reason))
            operator_requests.apply_request(state, request, target, cause, drain_s, command)
        answer["seq"] = self.events.emit(target, EventType(f"operator-{request}"), origin).seq
        state.wake.set()
        if resolved.verb is not verbs.FENCE:
            answer["save_error"] = await groups.confirm_requests_saved()
        if resolved.pause_targets:
            answer["unconfirmed_nodes"] = await operator_requests.wait_until_accepted(state, resolved.pause_targets)
        return answer

    async def _check_restart(self, target: str) -> dict[str, RestartCheck]:
        """Return the host checks of each node on which the restart would stop serving ranks."""
        state = self.supervisor.node_state
        groups = list_groups_to_check(verbs.resolve_request(verbs.RESTART.name, target, state.create_snapshot(0.0)))
        if not groups:
            return {}
        query = RestartQuery(tuple(groups))
        others = sorted({node for nodes in groups.values() for node in nodes} - {state.node_name})
        reading = self.peer_traffic.read_restart_checks(self.get_running_cluster(), others, state.absent_nodes, query)
        own, checks = await asyncio.gather(self.report_restart_check(query), reading)
        # A shutdown may have begun meanwhile.
        self._require_control()
        return {state.node_name: own, **checks}

    async def report_restart_check(self, query: RestartQuery) -> RestartCheck:
        """Check this host alone."""
        create_context = self.supervisor.revisions.validator.create_context
        return await restart_check.check_own_host(self.supervisor.node_state, query.groups, create_context)

    async def request_drain(
        self, target: str, requester: Requester, reason: str, timeout_s: float, dry_run: bool
    ) -> DrainImpactJson:
        """Remove this node's groups from the router, wait until their requests have finished, and stop them.

        Returns at once.
        """
        self._require_control()
        draining = self.supervisor.routing.draining
        return await draining.request_drain(target, requester, reason, timeout_s, dry_run)

    async def request_apply(self, request: ApplyRequest, requester: Requester) -> ComparisonJson | AppliedJson:
        """Make a cluster file the current revision: see `apply_revision`."""
        self._require_control()
        # It is completed also if the client disconnects.
        return await asyncio.shield(apply_revision(self.supervisor.revisions, request, requester))

    async def add_key(self, request: AddKeyRequest, requester: Requester) -> AddedKeyJson | KeyPlanJson:
        self._require_control()
        return await asyncio.shield(self._key_commands.add_key(request, requester))

    async def revoke_key(self, request: RevokeKeyRequest, requester: Requester) -> RevokedKeyJson:
        self._require_control()
        return await self._key_commands.revoke_key(request, requester)

    async def list_keys(self, request: ListKeysRequest) -> KeyListJson:
        return await self._key_commands.list_keys(request)

    async def export_records(self) -> ExportedRecordsJson:
        return await cluster_records.export_records(self._key_commands)

    async def merge_records(self, records: dict[str, Any], requester: Requester) -> MergedRecordsJson:
        self._require_control()
        return await asyncio.shield(cluster_records.merge_records(self._key_commands, records, requester))

    @property
    def _key_commands(self) -> KeyCommands:
        return KeyCommands(self.supervisor.named_keys, self.supervisor.revisions)

    async def request_rollout(self, step: RolloutStep, requester: Requester) -> RolloutPlanJson:
        """Plan one step of a rollout, and request it: see `rollout.request_rollout`."""
        self._require_control()
        state = self.supervisor.node_state
        accepted = dict[str, str]()
        with contextlib.suppress(StoreError):
            accepted = await self.supervisor.revisions.store.list_acceptances()
        verb = Message("rollout of {}", "上线{}", name_revision(state.revisions.current))
        cause, origin = operator_requests.create_causes(state, verb, requester, step.reason)
        answer = request_rollout(state, step, cause, time.monotonic(), accepted)
        if answer["attempt"]:
            answer["seq"] = self.events.emit(step.target, EventType.OPERATOR_ROLLOUT, origin).seq
            state.wake.set()
            answer["save_error"] = await self.supervisor.groups.confirm_requests_saved()
        return answer

    async def request_rollback(self, request: RollbackRequest, requester: Requester) -> RecordedJson:
        """Request a rollback after a failed traffic check: see `rollout.request_rollback`."""
        self._require_control()
        state = self.supervisor.node_state
        cause, origin = operator_requests.create_causes(
            state, "rollback", requester, Message("the traffic check has failed", "流量检查未通过")
        )
        request_rollback(state, request, cause, time.monotonic())
        event = self.events.emit(request.target, EventType.OPERATOR_RESTART, origin)
        state.wake.set()
        await self.supervisor.groups.confirm_requests_saved()
        return {"seq": event.seq}

    def record_rollout(self) -> None:
        """Record that `yrnode rollout` is running, so that no node advises to run it."""
        self.supervisor.node_state.runs_rollout_until = time.monotonic() + ROLLOUT_LASTS_S

    async def collect_evidence(self, query: TrafficQuery) -> list[RelayEvidence]:
        """Return that of each node with a relay."""
        state = self.supervisor.node_state
        cluster = self.get_running_cluster()
        nodes = cluster.router.all_nodes if cluster.router and cluster.router.relay else ()
        others = [node for node in nodes if node != state.node_name]
        found = await self.peer_traffic.read_evidence(cluster, others, state.absent_nodes, asdict(query))
        return [await self.report_evidence(query), *found] if state.node_name in nodes else found

    async def report_evidence(self, query: TrafficQuery) -> RelayEvidence:
        """Return that of this node's relay."""
        snapshot = self.supervisor.node_state.create_snapshot(time.monotonic())
        return await build_evidence(query, self.metrics.requests, self.supervisor.revisions.library.loaded, snapshot)

    async def request_etcd_recovery(self, request: RecoveryRequest, requester: Requester) -> EtcdRecoveryJson:
        """Carry out a `recover-etcd` request. It is completed also if the client disconnects."""
        self._require_control()
        return await asyncio.shield(self.etcd_recovery.handle_request(request, requester))

    async def request_replacement(self, request: ReplaceRequest, requester: Requester) -> ReplacementPlanJson:
        """Replace a node by a spare: see `replace_node`."""
        self._require_control()
        state = self.supervisor.node_state
        plan = await replace_node(state, request, requester, self.supervisor.groups.cluster_sync.write_now)
        if not request.dry_run:
            _, origin = operator_requests.create_causes(state, "replace", requester, request.reason)
            self.events.emit(request.old, EventType.OPERATOR_REPLACE, origin)
            state.wake.set()
            await self.supervisor.groups.confirm_requests_saved()
        return plan

    async def describe_revisions(self, request: HistoryRequest) -> list[RevisionJson]:
        return await describe_revisions(self.supervisor.revisions, request)

    async def compare_own_file(self) -> None:
        """Find out now whether this node's cluster file has changes that were not applied."""
        await self.supervisor.revisions.validator.compare_own_file()

    def _require_control(self) -> None:
        state = self.supervisor.node_state
        if state.shutting_down:
            raise RequestRejected("yrnode is shutting down; retry after it has restarted")
        for check in () if state.holds_name else ("address", "name"):
            if (history := state.node_checks.get(check)) and history.failing:
                raise RequestRejected(f"this daemon cannot change anything: {history.last_result.detail}")
