"""Build the JSON of `GET /status`: the state of the cluster, and what runs on this node."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, cast

from yrnode.api.config_status import build_config_status
from yrnode.api.incidents import build_cluster_status
from yrnode.api.timestamps import WallClock, format_timestamp
from yrnode.explain.incidents.groups import list_phases
from yrnode.explain.incidents.overview import Overview, build_overview, list_unserved_reasons
from yrnode.explain.incidents.problems import describe_problem
from yrnode.explain.status import operation_progress, postponed_work, readiness
from yrnode.explain.status.node_differences import compare_nodes
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import OperatorRequest
from yrnode.model.facts import ComponentView, GroupView, WriteRejection
from yrnode.model.feature import FeatureEvidence
from yrnode.model.group import GroupState, Phase
from yrnode.model.grouping import group_pairs
from yrnode.model.identity import DaemonIdentity
from yrnode.model.incident import Problem
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, add_remark, join_messages
from yrnode.model.routing import BackendStatus, DrainStatus, RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.model.terms import name_state
from yrnode.model.text import join_names
from yrnode.model.versions import parse_version
from yrnode.policy.cluster.operator_requests import find_pending_restarts
from yrnode.policy.components import component as component_policy
from yrnode.policy.group import prerequisites
from yrnode.policy.published_health import find_component_faults
from yrnode.policy.ranks.stuck_starts import find_failing_gate

if TYPE_CHECKING:
    from yrnode.interface.status import (
        BackendJson,
        CheckJson,
        ComponentFaultJson,
        ComponentJson,
        DrainJson,
        EtcdJson,
        GroupJson,
        OperatorCommandJson,
        PeerJson,
        ProgressJson,
        RouterJson,
        StandbyJson,
        StatusJson,
        UnprovenJson,
        VersionsJson,
        WriteRejectionJson,
    )


def build_status(snapshot: Snapshot, identity: DaemonIdentity, now: float, wall: float) -> StatusJson:
    """Build the JSON of `GET /status`. `now` (monotonic) and `wall` are the same moment in seconds."""
    clock = WallClock(now, wall)
    overview = build_overview(snapshot)
    reasons = list_unready_reasons(snapshot) or list_unserved_reasons(overview, snapshot)
    return {
        "node": identity.node,
        "cluster": identity.cluster,
        "version": identity.version,
        "started_at": format_timestamp(identity.started_at),
        "startup_settings": dict(identity.startup_settings),
        "at": format_timestamp(wall),
        "ready": not reasons,
        "reasons": list(reasons.values()),
        "unready": reasons,
        **build_cluster_status(overview, snapshot, clock),  # type: ignore[typeddict-item]  # it has no `traffic`
        "config": build_config_status(snapshot),
        "versions": _build_versions(snapshot),
        "shutting_down": snapshot.shutting_down,
        "etcd": _build_etcd(snapshot, clock),
        "components": _build_components(snapshot, clock),
        "component_nodes": {name: list(nodes) for name, nodes in snapshot.names.component_nodes.items()},
        "groups": {name: _build_group(g, overview, snapshot) for name, g in snapshot.groups.items()},
        "node_checks": {name: _build_check(history, clock) for name, history in snapshot.node_checks.items()},
        "peers": {node: _build_peer(node, snapshot, clock) for node in snapshot.other_nodes},
        "network_timeout_s": snapshot.settings.network_timeout_s,
        "operator_requests": {
            target: {
                "should_run": request.should_run,
                "paused": request.paused,
                "requested_by": request.requested_by,
                "reason": request.reason,
                "requested_at": format_timestamp(request.requested_at),
                "command": _build_command(request),
            }
            for target, request in snapshot.operator_requests.items()
            if request.paused or not request.should_run
        },
        "router": _build_router(snapshot.router) if snapshot.router else None,
        "pending_restarts": list(find_pending_restarts(snapshot)),
        "drain": _build_drain(snapshot.drain, snapshot, clock) if snapshot.drain else None,
        "failed_tasks": {
            n: {"count": task.count, "at": clock.format(task.failed_at), "error": task.cause.detail}
            for n, task in snapshot.failed_tasks.items()
        },
    }


def list_unready_reasons(snapshot: Snapshot) -> dict[str, str]:
    """Return why this node is not ready, by component or group. The empty name stands for the node itself."""
    if snapshot.shutting_down:
        return {"": Message("yrnode is shutting down", "yrnode 正在停止")}
    reasons = {}
    if not snapshot.components or not readiness.should_serve(snapshot):
        reasons[readiness.find_vacated_group(snapshot)] = readiness.explain_idle_node(snapshot).message
    for component in readiness.list_unready_components(snapshot):
        cause = describe_component_cause(component, snapshot)
        reasons[component.name] = Message(
            "{} {}{}",
            "{} {}{}",
            component.name,
            name_state(component.state),
            cause and Message(": {}", "：{}", cause),
        )
    return reasons


def describe_component_cause(component: ComponentView, snapshot: Snapshot) -> str:
    """Return why the component is in its present state, and what it waits for."""
    if component.state is ComponentState.READY and component.exit_cause is None:
        return ""
    cause = readiness.get_current_cause(component, snapshot)
    text = cause.describe_with_detail(component.name) if cause else ""
    awaited = component_policy.describe_start_blockers(component, snapshot)
    if component.state is ComponentState.STARTING and component.exit_cause is None:
        for name in component.missing_gates[:1]:
            # "Connection refused" is normal now, but reads like a fault.
            result = component.checks[name].last_result
            has_reason = result.measurements.get("waits") or "rejected_s" in result.measurements
            is_telling = has_reason or name == find_failing_gate(component, snapshot.now)
            awaited.append(
                Message("check {} ({})", "{} 检查（{}）", name, result.detail)
                if is_telling
                else Message("check {}", "{} 检查", name)
            )
    return join_messages(
        "; ", (text, Message("waits for {}", "正在等待：{}", join_names(awaited)) if awaited else "")
    )


def _build_etcd(snapshot: Snapshot, clock: WallClock) -> EtcdJson:
    rejection = snapshot.shown_rejection
    postponed = postponed_work.describe_postponed_work(snapshot)
    return {
        "available": snapshot.etcd_available,
        "since": clock.format(snapshot.etcd_status_since),
        "write_rejection": _build_write_rejection(rejection, clock) if rejection else None,
        "postponed": list(postponed.effects) if postponed else [],
        "postponed_reason": postponed.reason if postponed else "",
        "postponed_since": clock.format(postponed.since) if postponed and postponed.since is not None else None,
    }


def _build_write_rejection(rejection: WriteRejection, clock: WallClock) -> WriteRejectionJson:
    return {"since": clock.format(rejection.since), "detail": rejection.message, "advice": list(rejection.advice)}


def _build_components(snapshot: Snapshot, clock: WallClock) -> dict[str, ComponentJson]:
    faults = find_component_faults(snapshot)
    return {name: _build_component(c, faults.get(name), snapshot, clock) for name, c in snapshot.components.items()}


def _build_fault(fault: Problem, snapshot: Snapshot, clock: WallClock) -> ComponentFaultJson:
    since = clock.format(snapshot.to_monotonic(fault.since))
    return {"kind": fault.cause.reason.value, "text": describe_problem(fault.cause), "since": since}


def _build_component(
    component: ComponentView, fault: Problem | None, snapshot: Snapshot, clock: WallClock
) -> ComponentJson:
    last = component.last_failure
    standby = snapshot.standbys.get(component.name)
    duration_s = component.start_duration_s
    return {
        "tier": component.tier.value,
        "state": component.state.value,
        "pid": component.pid,
        "instance": component.instance,
        "generation": component.generation,
        "since": clock.format(component.since),
        "restarts": component.restart_count,
        "failures": component.failure_count,
        "reason": describe_component_cause(component, snapshot),
        "not_tested": component.spec.not_tested,
        "unproven": [_build_unproven(each, clock) for each in component.features.values() if not each.works],
        "checks": {check.name: _build_check(component.checks[check.name], clock) for check in component.spec.checks},
        "group": component.spec.group,
        "standby": cast("StandbyJson", {**asdict(standby), "state": standby.state.value}) if standby else None,
        "should_run": component_policy.should_run(component, snapshot),
        "waiting_for": component_policy.describe_start_blockers(component, snapshot),
        "start_duration_s": None if duration_s is None else round(duration_s, 3),
        "typical_start_s": snapshot.start_times.components.get(component.name),
        "progress": _build_progress(operation_progress.get_component_progress(component, snapshot)),
        "fault": _build_fault(fault, snapshot, clock) if fault else None,
        "last_failure": None
        if last is None
        else {
            "at": clock.format(last.at),
            "reason": last.cause.reason.value,
            "message": last.cause.describe(component.name),
            "detail": last.cause.detail,
        },
    }


def _build_unproven(evidence: FeatureEvidence, clock: WallClock) -> UnprovenJson:
    return {
        "feature": evidence.feature.value,
        "error": evidence.error,
        "error_age_s": round(max(0.0, clock.now - evidence.last_at), 3) if evidence.error else None,
        "is_lasting": evidence.is_lasting,
    }


def _build_check(history: CheckHistory, clock: WallClock) -> CheckJson:
    result = history.last_result
    has_run = history.last_run_at > 0
    return {
        "status": result.shown_status.value,
        "is_awaited": not history.passed,
        "detail": result.detail,
        "age_s": round(max(0.0, clock.now - history.last_run_at), 3) if has_run else None,
        "duration_s": round(result.duration_s, 4) if has_run else None,
        "consecutive_failures": history.consecutive_failures,
        "failing": history.failing,
        "failure_periods": history.failure_periods,
        "run_count": history.run_count,
        "unknown_count": history.unknown_count,
    }


def _build_group(group: GroupView, overview: Overview, snapshot: Snapshot) -> GroupJson:
    record = group.record
    phases = list_phases(group.name, snapshot, overview.get_faults(group.name))
    cause = overview.groups[group.name].detail
    return {
        "generation": record.generation,
        "state": record.state.value,
        "phases": phases,
        "cause": Message("incident {}", "故障 {}", record.incident.name) if record.incident else cause,
        "waiting_for": _list_awaited(group, phases, snapshot),
        "members": list(group.members),
        "weights": None,  # The read-ahead fills it in.
        "lost_ranks": list(record.recovery.lost_ranks),
        "should_run": group.should_run,
        "failures": record.failures,
        "backoff_s": round(record.backoff_s, 1),
        "typical_start_s": snapshot.start_times.groups.get(group.name),
        "progress": _build_progress(operation_progress.get_group_progress(group, snapshot)),
    }


def _build_progress(progress: operation_progress.OperationProgress | None) -> ProgressJson | None:
    if progress is None:
        return None
    values = {**asdict(progress), "elapsed_s": round(progress.elapsed_s, 1), "is_slow": progress.is_slow}
    return cast("ProgressJson", values)


def _list_awaited(group: GroupView, phases: dict[str, str], snapshot: Snapshot) -> list[str]:
    """Return what the group needs until it is ready, or until it can start."""
    if not group.should_run:
        return [
            "yrnode deploy" if snapshot.node_name in snapshot.deploy_stops else Message("an operator", "运维人员")
        ]
    if group.record.state is GroupState.FAILED:
        return [Message("an operator: yrnode restart {}", "运维人员执行 yrnode restart {}", group.name)]
    recovery = group.record.recovery
    members = snapshot.list_remaining_members(group)
    if recovery.is_active:
        return [
            recovery.instruction
            if recovery.request_id
            else Message("all engines to notice the fault", "所有引擎发现该故障")
        ]
    if group.record.state is GroupState.RUNNING:
        unready = [add_remark(c.name, name_state(c.state)) for c in members if c.state is not ComponentState.READY]
        unreported = Message("has not reported for generation {}", "尚未上报第 {} 代的状态", group.record.generation)
        return unready + [
            f"{node} " + unreported if node_phase == "unknown" else add_remark(node, name_state(node_phase))
            for node, node_phase in phases.items()
            if node not in (snapshot.node_name, *recovery.vacated_nodes) and node_phase != Phase.READY.value
        ]
    backoff_s = group.record_read_at + group.record.backoff_s - snapshot.now
    awaited: list[str] = [Message("backoff ({:.1f} s)", "回退等待（{:.1f} 秒）", backoff_s)] if backoff_s > 0 else []
    awaited += [add_remark(c.name, name_state(c.state)) for c in members if not c.is_clean]
    # Of this node, the components say more than its phase.
    own_phase = prerequisites.find_unmet_here(group, snapshot)
    return awaited + [line for line in prerequisites.find_unmet(group, snapshot) if line != own_phase]


def _build_peer(node: str, snapshot: Snapshot, clock: WallClock) -> PeerJson:
    """Describe another node: whether it is registered, and how it differs from this one."""
    own = snapshot.cluster.nodes.get(snapshot.node_name)
    peer = snapshot.cluster.nodes.get(node)
    absence = snapshot.absent_nodes.get(node)
    offset_s = snapshot.clock_offsets.get(node)
    return {
        # Unknown while etcd is unavailable.
        "up": (peer is not None) if snapshot.cluster_synced else None,
        "absent_since": clock.format(absence.since) if absence else None,
        "connection": absence.connection.value if absence else None,
        "fenced": node in snapshot.cluster.fences,
        "version": peer.version if peer else None,
        "api": peer.api_address if peer else None,
        "differences": compare_nodes(own, peer) if own and peer else [],
        "clock_offset_s": None if offset_s is None else round(offset_s, 3),
    }


def _build_router(router: RouterStatus) -> RouterJson:
    return {
        "kind": router.kind,
        "url": router.url,
        "backends": [_build_backend(status) for status in router.backends.values()],
        "unknown_backends": list(router.unknown_backends),
        "error": router.error,
    }


def _build_backend(status: BackendStatus) -> BackendJson:
    return {
        "rank": status.backend.rank,
        "group": status.backend.group,
        "node": status.backend.node,
        "url": status.backend.url,
        "role": status.backend.role.value,
        "state": "in" if status.serving else "leaving" if status.listed else "out",
        "desired": status.desired.state.value,
        "reason": status.desired.reason,
    }


def _build_command(request: OperatorRequest | None) -> OperatorCommandJson | None:
    command = request.own_command if request else None
    return {"verb": command.verb, "note": command.note} if command else None


def _build_drain(drain: DrainStatus, snapshot: Snapshot, clock: WallClock) -> DrainJson:
    return {
        "since": clock.format(drain.since),
        "remaining_s": round(max(0.0, drain.deadline - clock.now), 1),
        "deregistered": drain.deregistered,
        "unfinished_requests": drain.unfinished_requests,
        "detail": drain.detail,
        "command": _build_command(snapshot.operator_requests.get(snapshot.node_name)),
    }


def _build_versions(snapshot: Snapshot) -> VersionsJson:
    ordered = sorted(snapshot.cluster.nodes.items(), key=lambda n: (parse_version(n[1].version), n[0]))
    return {"nodes": group_pairs((node.version, name) for name, node in ordered)}
