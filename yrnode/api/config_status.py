"""Build `config` of `GET /status`: the current revision, the nodes' checks of it, and what each target runs."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from yrnode.api.config_notices import (
    describe_bare_proxy,
    describe_changed_keys,
    describe_lossy_etcd,
    describe_only_exits,
    describe_open_entry,
    describe_open_etcd,
    describe_open_ports,
    describe_outdated_keys,
    describe_rejecting_settings,
    describe_replaced_mounts,
    list_config_notices,
)
from yrnode.config.diff import format_config_change
from yrnode.explain.incidents.commands import choose_apply_command
from yrnode.explain.status.operation_progress import is_progressing
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.replacement import find_successors
from yrnode.model.revision import get_number
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.components.routers import list_present_routers
from yrnode.policy.components.start_blockers import describe_first_revision
from yrnode.policy.revisions.api_keys import collect_source_keys, list_changed_keys
from yrnode.policy.revisions.current import choose_current, find_change_blocker
from yrnode.policy.revisions.report import (
    collect_revision_reports,
    find_replaced_mounts,
    list_mount_warnings,
    list_target_statuses,
)
from yrnode.policy.revisions.rollout_order import find_failed_twin
from yrnode.policy.revisions.rollout_plan import (
    RolloutPlan,
    evaluate_checks,
    find_rejection,
    list_rejecting_nodes,
    plan_rollout,
)
from yrnode.policy.revisions.start_request import list_unapplied_notes
from yrnode.policy.routing.api_keys import find_outdated_keys
from yrnode.policy.spares import automatic

if TYPE_CHECKING:
    from yrnode.interface.revisions import ConfigJson, FlagCheckJson, TargetJson
    from yrnode.interface.spares import SparesJson


def build_config_status(snapshot: Snapshot) -> ConfigJson:
    revisions = snapshot.revisions
    current = choose_current(snapshot)
    reports = collect_revision_reports(snapshot)
    checks = {node: report.check for node, report in sorted(reports.items()) if report.check.revision == current}
    flags: dict[str, FlagCheckJson] = {
        name: {"node": node, "result": found.result.value, "detail": found.detail}
        for node, check in checks.items()
        for name, found in check.flags.items()
    }
    statuses = list_target_statuses(snapshot)
    config: ConfigJson = {
        "revision": get_number(current),
        "id": current,
        "waiting_for": describe_first_revision(snapshot) if revisions.is_provisional else "",
        "blocker": find_change_blocker(snapshot),
        "rejected": {node: check.problem for node, check in checks.items() if check.problem},
        "unapplied_files": sorted(node for node, report in reports.items() if report.has_unapplied_file),
        "unused_nodes": sorted(reports.keys() - _list_used_nodes(snapshot)) if revisions.current else [],
        "image": revisions.current_image,
        "images": {node: report.image for node, report in sorted(reports.items()) if report.image},
        "replicas": list(next(iter(snapshot.router_layout.replica_sets), ())),
        "replica_sets": [list(names) for names in snapshot.router_layout.replica_sets],
        "notes": list_unapplied_notes(snapshot) + list_mount_warnings(snapshot),
        "targets": [_build_target(status, statuses, flags.get(status.name), snapshot) for status in statuses],
        "spares": _build_spares_status(snapshot),
        "notices": [],
    }
    runs_rollout = any(node.health.runs_rollout for node in snapshot.cluster.nodes.values())
    apply_command = choose_apply_command(snapshot)
    config["notices"] = list_config_notices(config, snapshot.node_name, apply_command, runs_rollout=runs_rollout)
    if revisions.of_router and revisions.of_router.has_bare_proxy:
        config["notices"].append(describe_bare_proxy())
    config["notices"] += describe_replaced_mounts(find_replaced_mounts(snapshot))
    sources = collect_source_keys(revisions, snapshot.cluster, snapshot.node_name)
    config["notices"] += describe_changed_keys(list_changed_keys(revisions, sources))
    config["notices"] += describe_outdated_keys(find_outdated_keys(snapshot))
    healths = (node.health for node in list_present_routers(snapshot).values())
    config["notices"] += describe_rejecting_settings(each for health in healths for each in health.rejecting_settings)
    if snapshot.settings.only_exits:
        config["notices"].append(describe_only_exits())
    if snapshot.lossy_etcd_members:
        config["notices"].append(describe_lossy_etcd(snapshot.lossy_etcd_members, apply_command))
    rendered = revisions.rendered.get(revisions.current)
    if rendered and rendered.generated_key_file:
        config["generated_key_file"] = rendered.generated_key_file
    if rendered and rendered.is_etcd_open:
        config["notices"].append(describe_open_etcd(is_external=not rendered.list_nodes(ETCD_COMPONENT)))
    if revisions.of_router and revisions.of_router.is_entry_open:
        config["notices"].append(describe_open_entry())
    changes = (change for status in statuses if status.is_pending for change in status.changes)
    awaits_filter = any(change.key == "network.filter" and change.new_value for change in changes)
    if awaits_filter or (rendered and rendered.has_open_ports):
        config["notices"].append(describe_open_ports())
    return config


def _list_used_nodes(snapshot: Snapshot) -> set[str]:
    records = filter(None, (get_group_record(name, snapshot) for name in snapshot.group_layouts))
    nodes = {*snapshot.revisions.rendered[snapshot.revisions.current].nodes, *snapshot.router_layout.nodes}
    return nodes.union(
        *(layout.nodes for layout in snapshot.group_layouts.values()), *(record.nodes for record in records)
    )


def _find_rejection(plan: RolloutPlan, snapshot: Snapshot) -> str:
    if rejection := find_change_blocker(snapshot) or find_rejection(plan, snapshot):
        return rejection
    problems, _ = evaluate_checks(plan, snapshot, {})
    return next(iter(problems), "")


def _build_target(
    status: TargetStatus, statuses: list[TargetStatus], flags: FlagCheckJson | None, snapshot: Snapshot
) -> TargetJson:
    state = status.rollout
    request = snapshot.operator_requests.get(status.name)
    twin = find_failed_twin(status, statuses, snapshot.router_layout.replicas)
    is_due = status.is_pending and status.progress is not RolloutProgress.REQUESTED
    plan = plan_rollout(status.name, snapshot, status.node) if is_due else None
    return {
        "name": status.name,
        "node": status.node,
        "tier": status.tier.value,
        "needed_by": list(status.needed_by),
        "revision": get_number(state.revision),
        "good": get_number(state.good) or None,
        "attempt": state.attempt,
        "progress": status.progress.value,
        "is_progressing": is_progressing(status.name, snapshot),
        "pending": status.is_pending,
        "removed": status.is_removed,
        "changes": [format_config_change(change) for change in status.changes],
        "flags": flags if status.is_pending else None,
        "returned": {"from": get_number(state.returned_from), "reason": state.return_reason}
        if status.has_returned
        else None,
        "withdrawn": request.rollout.withdrawn if request and request.rollout and status.is_pending else "",
        "failed_on": twin.label if twin else "",
        "rejection": _find_rejection(plan, snapshot) if plan else "",
        "rejected_by": list_rejecting_nodes(plan, snapshot) if plan else [],
        "fenced_nodes": list(status.fenced_nodes),
    }


def _build_spares_status(snapshot: Snapshot) -> SparesJson:
    revisions = snapshot.revisions
    current = revisions.rendered.get(revisions.current)
    return {
        "nodes": {name: automatic.find_unavailability(name, snapshot) for name in revisions.spares.machines},
        "successors": find_successors(current.replacements if current else ()),
        "lost": {
            plan.old: {
                "spare": plan.new,
                "due_in_s": None if plan.obstacle else max(0, math.ceil(plan.due_at - snapshot.now)),
                "obstacle": plan.obstacle,
                "can_replace": automatic.can_replace_now(plan, snapshot),
            }
            for plan in automatic.plan_replacements(snapshot)
        },
    }
