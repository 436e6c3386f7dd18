"""Decide when a group restarts, starts or fails. Its members run on several nodes, but stop and start together.

Invariant: no rank starts while a rank of an earlier generation of its group may still run, on any node.

No node leads. Each one decides by itself, from the group record and the phases that all nodes publish in etcd.
These rules keep the invariant:

1. A record changes from `stopping` to `running` only when every node that may run an earlier generation is clean
   for the new one, fenced or replaced (`prerequisites.py`). A fence is trusted, so a wrong one breaks the invariant.
2. A node saves to disk that it is clean before it publishes that phase. It starts a rank only in the generation
   that it has saved, and only once. So a restarted daemon cannot start a rank beside an old one.
3. A write succeeds only if the record is still the one that the decision was based on. So a failure causes one
   restart, however many nodes detect it.
4. A node never accepts an older record than its own. If etcd loses data, the nodes write their records back before
   they decide anything else, so an old backup can neither stop a group nor reset its generation.
5. No record is written while another version of yrnode may interpret it differently (`policy/cluster/protocol.py`).

Example: group `serve` has one rank on node a and one on node b, and the rank on b is killed.

    group record              phase on a   phase on b
    generation 1, running     ready        ready        b detects the exit and writes the next record
    generation 2, stopping    stopping     stopping     both nodes stop their ranks and remove leftovers
    generation 2, stopping    clean        stopping     a waits for b
    generation 2, stopping    clean        clean        the first node to read this writes the next record
    generation 2, running     starting     starting     both nodes start their ranks
    generation 2, running     ready        ready        the group serves again

`tests/simulation/invariants.py` checks this under random faults (A, B, E and H).
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.action import PublishPhase, SaveRecord, WriteRecords
from yrnode.model.cause import HOST_PROBLEMS, Cause, Reason
from yrnode.model.cluster import StoredRecord
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.group import STARTED_AS, GroupKind, GroupOperation, GroupRecord, GroupState, Phase
from yrnode.model.lifecycle import FAILURE_RESET_S
from yrnode.model.snapshot import GroupView, Snapshot
from yrnode.policy.cluster import cluster_sync, operator_requests, protocol, replacements
from yrnode.policy.cluster.writes import write_records
from yrnode.policy.components import cache, cached_blocks, component, etcd_nodes, phase, remedy_steps, restart
from yrnode.policy.group import cache_nodes, coupling, failed_starts, prerequisites, serving
from yrnode.policy.ranks import engine_recovery, stall_limit
from yrnode.policy.revisions import group_revision, trial
from yrnode.policy.revisions.current import choose_current
from yrnode.policy.revisions.withdrawal import is_serving

PROGRESS_DELAY_S = 0.5
"""`stopping` and `starting` are published only if they last this long. No node waits for them, and every node has to
read them: without the delay they hold up the group record in clusters of hundreds of nodes."""
MAX_GENERATIONS_AHEAD = 10**6
"""No node can have missed more. A record that is further ahead is invalid and is replaced: generations are
limited."""


def create_first_record() -> GroupRecord:
    return GroupRecord(1, GroupState.STOPPING, Cause(Reason.START, "first start"))


def decide_action(group: GroupView, snapshot: Snapshot) -> SaveRecord | WriteRecords | PublishPhase | None:
    """Return the next action for the group, or None if there is nothing to do or the cluster state is outdated."""
    stored = snapshot.cluster.records.get(group.name)
    if stored is not None and not _is_plausible(stored.record, group.record):
        stored = None
    if stored is not None and stored.record != group.record and stored.record.order >= group.record.order:
        # Saved to disk before a member starts, so that this node can restore it if etcd loses data.
        return SaveRecord(group.name, stored.record)
    if group.write_pending or not snapshot.cluster_synced:
        return None
    if stored is None or stored.record != group.record:
        return _require_same_protocol(_restore_record(group, stored, snapshot), snapshot)
    if not may_write(group, snapshot):
        return None
    return _require_same_protocol(_update_record(group, snapshot), snapshot) or _publish_phase(group, snapshot)


def may_write(group: GroupView, snapshot: Snapshot) -> bool:
    """Whether this node and etcd agree on the record, the requests and the replacements, as a write needs."""
    stored = snapshot.cluster.records.get(group.name)
    if stored is None or stored.record != group.record or group.write_pending:
        return False
    if not replacements.is_agreed(snapshot):
        return False
    return snapshot.cluster_synced and snapshot.records_restored and not operator_requests.find_unpublished(snapshot)


def _is_plausible(record: GroupRecord, own: GroupRecord) -> bool:
    """Whether a node can have written the record. Only a running group recovers, and it keeps at least one node."""
    recovery = record.recovery
    steps_ahead = max(recovery.step, recovery.count) - own.recovery.step
    if max(record.generation - own.generation, steps_ahead) > MAX_GENERATIONS_AHEAD:
        return False
    if record.state is not GroupState.RUNNING:
        return not recovery.is_active and not recovery.losses and not recovery.vacated_nodes
    return not recovery.vacated_nodes or bool(recovery.list_remaining_nodes(record.nodes))


def preview_record_update(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Return the record update that is postponed until etcd is available, for the status page."""
    return _update_record(group, replace(snapshot, cluster_synced=True, records_restored=True))


def _require_same_protocol(action: WriteRecords | None, snapshot: Snapshot) -> WriteRecords | None:
    """Drop the action while another version of yrnode may interpret the record differently."""
    return action if action is not None and not protocol.describe_mismatch(snapshot) else None


def _restore_record(group: GroupView, stored: StoredRecord | None, snapshot: Snapshot) -> WriteRecords | None:
    """Write this node's record to etcd, which has an older one or none."""
    if stored is None and group.record == create_first_record():
        # Nothing was lost. The group is new, and writing its first record starts it.
        if operator_requests.is_paused(group.name, snapshot) or snapshot.revisions.is_provisional:
            return None
        record = replace(group.record, rollout=group_revision.create_first_rollout(group.name, snapshot))
        if snapshot.records_restored_at:
            # etcd has lost data before. A node that has just returned may be about to restore an earlier record.
            record = replace(record, backoff_s=cluster_sync.RESTORE_PERIOD_S)
        return write_records(GroupOperation.RESTORE_RECORD, group, record.cause, record, snapshot)
    found = f"generation {stored.record.generation}, {stored.record.state.value}" if stored else "no record"
    cause = Cause(Reason.ETCD_DATA_LOST, "etcd lost data", f"it had {found}")
    return write_records(GroupOperation.RESTORE_RECORD, group, cause, group.record, snapshot)


def _update_record(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    revisions = snapshot.revisions
    if not group.record.rollout.revision and revisions.current and not revisions.is_provisional:
        # The record is older than the first revision. Without one, `apply` would change what the group runs.
        record = replace(group.record, rollout=replace(group.record.rollout, revision=revisions.current))
        return write_records(GroupOperation.ASSIGN_REVISION, group, record.cause, record, snapshot)
    if operator_requests.is_paused(group.name, snapshot):
        # This stops no process, and returns the group to the router.
        complete = engine_recovery.complete_recovery(group, snapshot)
        return _write_recovery(group, complete, snapshot) if complete else None
    # A node without members is about to join or leave the group.
    update = _supervise_group(group, snapshot) if group.members else None
    change = group_revision.decide_change(group, update, snapshot)
    if change is not None:
        update = _change_revisions(group, change, snapshot)
    return cached_blocks.record_left_blocks(update, snapshot) if update else _update_cache_nodes(group, snapshot)


def _update_cache_nodes(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    if group.kind is not GroupKind.CACHE or group.nodes == group.record.nodes or not _is_writer(group, snapshot):
        return None
    nodes = cache_nodes.list_recorded_nodes(group, snapshot)
    if nodes == group.record.nodes or choose_current(snapshot) != snapshot.revisions.current:
        return None
    record = replace(group.record, nodes=nodes)
    return write_records(GroupOperation.UPDATE_NODES, group, record.cause, record, snapshot)


def _is_writer(group: GroupView, snapshot: Snapshot) -> bool:
    """Whether this is the one node of the group that writes a change which all nodes see at the same time."""
    return snapshot.node_name == next((node for node in group.remaining_nodes if node in snapshot.cluster.nodes), "")


def _change_revisions(group: GroupView, change: group_revision.RevisionChange, snapshot: Snapshot) -> WriteRecords:
    """Restart the groups with their next revisions. Failures of the previous ones no longer count."""
    first = _create_next_record(group, GroupState.STOPPING, change.cause, snapshot, 0)
    # A group that has not started yet has no connections to the groups that are coupled with it.
    coupled = {} if change.cause.reason is Reason.START else coupling.build_records(group, first, snapshot)
    records = {group.name: first, **coupled}
    for name, rollout in change.rollouts.items():
        if old := coupling.get_latest_record(name, snapshot):
            record = records.get(name) or coupling.create_following_record(old, group.name, first)
            records[name] = replace(record, rollout=rollout, failures=0)
    first = records.pop(group.name)
    return write_records(GroupOperation.RESTART, group, first.cause, first, snapshot, records)


def _supervise_group(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Restart, start or fail the group, or record that it is stable, if one of these is due."""
    if group.restart_request is not None and (group.should_run or group.kind is GroupKind.CACHE):
        # The components that depend on a serving group, such as the router, stop before it.
        members = snapshot.list_members(group) if group.kind is GroupKind.SERVING else ()
        may_stop = all(component.may_stop(member, snapshot) for member in members)
        return _restart_group(group, group.restart_request, snapshot) if may_stop else None
    match group.record.state:
        case GroupState.RUNNING:
            return _check_running_group(group, snapshot)
        case GroupState.STOPPING:
            return _start_group_when_clean(group, snapshot)
        case GroupState.FAILED:
            return None


def _check_running_group(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Restart the group if it has failed, should stop or must restart with its worker or as a remedy."""
    if moved := replacements.find_restart_cause(group, snapshot):
        return _restart_group(group, moved, snapshot, failures=group.record.failures)
    if snapshot.node_name in group.record.recovery.vacated_nodes:
        # The group serves without this node, which may be stopped and repaired.
        return None
    has_ranks = group.kind is GroupKind.SERVING
    if has_ranks and not group.should_run:
        # This stops the members on all nodes. The new generation starts only when the group should run again.
        return _restart_group(group, group.stop_cause or Cause(Reason.OPERATOR, "stopped by an operator"), snapshot)
    failure = serving.find_failure(group, snapshot) if has_ranks else cache.find_failure(group, snapshot)
    match engine_recovery.decide_step(group, failure, snapshot):
        case Cause() as cause:
            return _restart_or_fail_group(group, cause, snapshot)
        case EngineRecovery() as recovery:
            return _write_recovery(group, recovery, snapshot)
    worker_restart = serving.find_restart_cause(group, snapshot) if has_ranks else None
    if uncounted := worker_restart or remedy_steps.find_group_restart(group, snapshot):
        return _restart_group(group, uncounted, snapshot, failures=group.record.failures)
    return _record_stability(group, snapshot)


def _write_recovery(group: GroupView, recovery: EngineRecovery, snapshot: Snapshot) -> WriteRecords:
    record = replace(group.record, recovery=replace(recovery, step=recovery.step + 1))
    return write_records(GroupOperation.RECOVER, group, engine_recovery.describe_step(recovery), record, snapshot)


def _record_stability(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Reset the failure count, and mark the revision as good, if the group has been ready for long enough."""
    ready_s = snapshot.now - group.ready_since if group.ready_since is not None else 0.0
    if group.record.failures and ready_s >= FAILURE_RESET_S:
        cause = Cause(Reason.RECOVERED, f"ready for {FAILURE_RESET_S / 60:g} min")
        return write_records(GroupOperation.RESET_FAILURES, group, cause, replace(group.record, failures=0), snapshot)
    state = group.record.rollout
    ready_since = group.ready_since
    if state.good == state.revision:
        return None
    reports = snapshot.cluster.phase_reports(group.name).values()
    if any(report.fails_probes for report in reports):
        return None
    if group.kind is GroupKind.CACHE and ready_since is None and is_serving(group.name, snapshot):
        # With a fenced node or a stopped worker, the cache is never ready on all nodes.
        ready_since = group.record_read_at
    proven = trial.record_group_success(group, ready_since, snapshot) if _is_writer(group, snapshot) else None
    if proven is None or (proven.has_served and any(report.awaits_probes for report in reports)):
        return None
    if not proven.may_return and trial.awaits_joined_groups(group, snapshot):
        return None
    record = replace(group.record, rollout=proven)
    return write_records(GroupOperation.MARK_GOOD, group, Cause(Reason.READY, ""), record, snapshot)


def _restart_or_fail_group(group: GroupView, cause: Cause, snapshot: Snapshot) -> WriteRecords:
    """Restart the group, or mark it as failed if the cause is permanent or the restart limit is reached."""
    settings = snapshot.settings
    members = snapshot.list_members(group)
    max_delay_s = settings.max_delay_s
    if group.kind is GroupKind.SERVING:
        max_delay_s = restart.limit_group_delay(group, settings.group_max_delay_s)
    exemption = next(filter(None, (component.find_exemption(member, snapshot) for member in members)), "")
    decision = restart.decide_restart(cause, group.record.failures, max_delay_s, snapshot, exemption)
    if cause.reason in HOST_PROBLEMS and cause.reason is group.record.cause.reason:
        # The condition lasts, and each attempt launches the ranks of all nodes.
        delay_s = min(2 * group.record.backoff_s, settings.max_delay_s)
        decision = replace(decision, delay_s=max(restart.RETRY_DELAY_S, delay_s))
    if decision.delay_s is None:
        return _fail_group(group, decision.cause, snapshot, decision.failure_count)
    cause = failed_starts.count_failed_start(group, cause, snapshot)
    return _restart_group(group, cause, snapshot, failures=decision.failure_count, backoff_s=decision.delay_s)


def _start_group_when_clean(group: GroupView, snapshot: Snapshot) -> WriteRecords | None:
    """Start the group once its backoff is over, every node is clean and the members' dependencies are ready."""
    blocker = prerequisites.find_blocker(group, snapshot)
    if blocker is not None:
        return _fail_group(group, blocker, snapshot, group.record.failures)
    in_backoff = snapshot.now < group.record_read_at + group.record.backoff_s
    # The delay after a loss of etcd's data has no failure, and must pass in full.
    if in_backoff and not (group.record.failures and restart.is_host_repaired(group.record_read_at, snapshot)):
        return None
    # This node first: until it is clean, there is no need to check hundreds of others.
    if prerequisites.find_unmet_here(group, snapshot) or any(prerequisites.find_unmet(group, snapshot)):
        return None
    reports = snapshot.cluster.phase_reports(group.name)
    ports = (reports[node].rpc_port for node in group.nodes if node in reports)
    record = replace(
        group.record,
        state=GroupState.RUNNING,
        rpc_port=next((port for port in ports if port is not None), None),
        etcd_data_id=snapshot.cluster.etcd_data_id if group.kind is GroupKind.CACHE else "",
        etcd_nodes=etcd_nodes.list_members(snapshot) if group.kind is GroupKind.CACHE else (),
        nodes=group.nodes,
        replacements=snapshot.revisions.replacements.count,
        started_at=snapshot.to_node_time(snapshot.now).wall,
        started_as=STARTED_AS,
        rollout=replace(group.record.rollout, follows_current=False),
    )
    return write_records(GroupOperation.START, group, group.record.cause, record, snapshot)


def _publish_phase(group: GroupView, snapshot: Snapshot) -> PublishPhase | None:
    """Publish this node's phase if it has changed."""
    if not group.members and snapshot.node_name not in group.record.nodes:
        return None
    report = phase.build_report(group, snapshot)
    if phase.is_published(group, report, snapshot):
        return None
    in_progress = report.phase in (Phase.STOPPING, Phase.STARTING)
    if in_progress and snapshot.now < group.record_read_at + PROGRESS_DELAY_S:
        return None
    return PublishPhase(group.name, report)


def _restart_group(
    group: GroupView, cause: Cause, snapshot: Snapshot, *, failures: int = 0, backoff_s: float = 0.0
) -> WriteRecords:
    """Begin the next generation of the group, and of the groups that restart with it."""
    record = _create_next_record(group, GroupState.STOPPING, cause, snapshot, failures, backoff_s)
    coupled = coupling.build_records(group, record, snapshot)
    return write_records(GroupOperation.RESTART, group, record.cause, record, snapshot, coupled)


def _fail_group(group: GroupView, cause: Cause, snapshot: Snapshot, failures: int) -> WriteRecords:
    """Stop the group on all nodes until an operator restarts it."""
    record = _create_next_record(group, GroupState.FAILED, cause, snapshot, failures)
    return write_records(GroupOperation.FAIL, group, record.cause, record, snapshot)


def _create_next_record(
    group: GroupView, state: GroupState, cause: Cause, snapshot: Snapshot, failures: int, backoff_s: float = 0.0
) -> GroupRecord:
    if cause.component and not cause.node:
        # Other nodes read this record, and may have a component of the same name.
        cause = replace(cause, node=snapshot.node_name)
    return replace(
        group.record.begin_next_generation(state, cause),
        failures=failures,
        backoff_s=backoff_s,
        longest_stall_s=stall_limit.update_longest_stall(group.record, cause),
        longest_start_s=max(group.record.longest_start_s, cause.worked_s),
        began_at=snapshot.to_node_time(snapshot.now),
    )
