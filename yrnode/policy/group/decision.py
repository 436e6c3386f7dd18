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
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord, GroupState, Phase
from yrnode.model.lifecycle import FAILURE_RESET_S
from yrnode.model.message import Message
from yrnode.model.terms import name_state
from yrnode.policy.cluster import cluster_sync, operator_requests, protocol, replacements
from yrnode.policy.cluster.writes import write_records
from yrnode.policy.components import (
    cache,
    cached_blocks,
    component,
    coordinators,
    escalation_steps,
    etcd_nodes,
    phase,
    restart,
)
from yrnode.policy.group import cache_nodes, coupling, failed_starts, prerequisites, serving
from yrnode.policy.ranks import cache_epochs, engine_recovery, stall_limit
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
    return GroupRecord(1, GroupState.STOPPING, Cause(Reason.START, Message("first start", "首次启动")))


def decide_action(group: GroupView, facts: Facts) -> SaveRecord | WriteRecords | PublishPhase | None:
    """Return the next action for the group, or None if there is nothing to do or the cluster state is outdated."""
    stored = facts.cluster.records.get(group.name)
    if stored is not None and not _is_plausible(stored.record, group.record):
        stored = None
    if stored is not None and stored.record != group.record and stored.record.order >= group.record.order:
        # Saved to disk before a member starts, so that this node can restore it if etcd loses data.
        return SaveRecord(group.name, stored.record)
    if group.write_pending or not facts.cluster_synced:
        return None
    if stored is None or stored.record != group.record:
        return _require_same_protocol(_restore_record(group, stored, facts), facts)
    if not may_write(group, facts):
        return None
    # A collapse is recorded first, because a restart ends the rank that shows it.
    update = _record_collapse(group, facts) or _update_record(group, facts)
    return _require_same_protocol(update, facts) or _publish_phase(group, facts)


def may_write(group: GroupView, facts: Facts) -> bool:
    """Whether this node and etcd agree on the record, the requests and the replacements, as a write needs."""
    stored = facts.cluster.records.get(group.name)
    if stored is None or stored.record != group.record or group.write_pending:
        return False
    if not replacements.is_agreed(facts):
        return False
    return facts.cluster_synced and facts.records_restored and not operator_requests.find_unpublished(facts)


def _is_plausible(record: GroupRecord, own: GroupRecord) -> bool:
    """Whether a node can have written the record. Only a running group recovers, and it keeps at least one node."""
    recovery = record.recovery
    steps_ahead = max(recovery.step, recovery.count) - own.recovery.step
    if max(record.generation - own.generation, steps_ahead) > MAX_GENERATIONS_AHEAD:
        return False
    if record.state is not GroupState.RUNNING:
        return not recovery.is_active and not recovery.losses and not recovery.vacated_nodes
    return not recovery.vacated_nodes or bool(recovery.list_remaining_nodes(record.nodes))


def preview_record_update(group: GroupView, facts: Facts) -> WriteRecords | None:
    """Return the record update that is postponed until etcd is available, for the status page."""
    return _update_record(group, replace(facts, cluster_synced=True, records_restored=True))


def _require_same_protocol(action: WriteRecords | None, facts: Facts) -> WriteRecords | None:
    """Drop the action while another version of yrnode may interpret the record differently."""
    return action if action is not None and not protocol.describe_mismatch(facts) else None


def _restore_record(group: GroupView, stored: StoredRecord | None, facts: Facts) -> WriteRecords | None:
    """Write this node's record to etcd, which has an older one or none."""
    if stored is None and group.record == create_first_record():
        # Nothing was lost. The group is new, and writing its first record starts it.
        if operator_requests.is_paused(group.name, facts) or facts.revisions.is_provisional:
            return None
        record = replace(group.record, rollout=group_revision.create_first_rollout(group.name, facts))
        if facts.records_restored_at:
            # etcd has lost data before. A node that has just returned may be about to restore an earlier record.
            record = replace(record, backoff_s=cluster_sync.RESTORE_PERIOD_S)
        return write_records(GroupOperation.RESTORE_RECORD, group, record.cause, record, facts)
    found = (
        Message("generation {}, {}", "第 {} 代，{}", stored.record.generation, name_state(stored.record.state))
        if stored
        else Message("no record", "无记录")
    )
    cause = Cause(
        Reason.ETCD_DATA_LOST,
        Message("etcd lost data", "etcd 丢失了数据"),
        Message("it had {}", "其中的记录：{}", found),
    )
    return write_records(GroupOperation.RESTORE_RECORD, group, cause, group.record, facts)


def _record_collapse(group: GroupView, facts: Facts) -> WriteRecords | None:
    record = cache_epochs.update_record(group.name, group.record, facts)
    if record == group.record:
        return None
    return write_records(GroupOperation.RECORD_COLLAPSE, group, record.cause, record, facts)


def _update_record(group: GroupView, facts: Facts) -> WriteRecords | None:
    revisions = facts.revisions
    if not group.record.rollout.revision and revisions.current and not revisions.is_provisional:
        # The record is older than the first revision. Without one, `apply` would change what the group runs.
        record = replace(group.record, rollout=replace(group.record.rollout, revision=revisions.current))
        return write_records(GroupOperation.ASSIGN_REVISION, group, record.cause, record, facts)
    if operator_requests.is_paused(group.name, facts):
        # This stops no process, and returns the group to the router.
        complete = engine_recovery.complete_recovery(group, facts)
        return _write_recovery(group, complete, facts) if complete else None
    # A node without members is about to join or leave the group.
    update = _supervise_group(group, facts) if group.members else None
    change = group_revision.decide_change(group, update, facts)
    if change is not None:
        update = _change_revisions(group, change, facts)
    return cached_blocks.record_left_blocks(update, facts) if update else _update_cache_nodes(group, facts)


def _update_cache_nodes(group: GroupView, facts: Facts) -> WriteRecords | None:
    if group.kind is not GroupKind.CACHE or group.nodes == group.record.nodes or not _is_writer(group, facts):
        return None
    nodes = cache_nodes.list_recorded_nodes(group, facts)
    if nodes == group.record.nodes or choose_current(facts) != facts.revisions.current:
        return None
    record = replace(group.record, nodes=nodes)
    return write_records(GroupOperation.UPDATE_NODES, group, record.cause, record, facts)


def _is_writer(group: GroupView, facts: Facts) -> bool:
    """Whether this is the one node of the group that writes a change which all nodes see at the same time."""
    return facts.node_name == next((node for node in group.remaining_nodes if node in facts.cluster.nodes), "")


def _change_revisions(group: GroupView, change: group_revision.RevisionChange, facts: Facts) -> WriteRecords:
    """Restart the groups with their next revisions. Failures of the previous ones no longer count."""
    first = _create_next_record(group, GroupState.STOPPING, change.cause, facts, 0)
    # A group that has not started yet has no connections to the groups that are coupled with it.
    coupled = {} if change.cause.reason is Reason.START else coupling.build_records(group, first, facts)
    records = {group.name: first, **coupled}
    for name, rollout in change.rollouts.items():
        if old := coupling.get_latest_record(name, facts):
            record = records.get(name) or coupling.create_following_record(old, group.name, first)
            records[name] = replace(record, rollout=rollout, failures=0)
    first = records.pop(group.name)
    return write_records(GroupOperation.RESTART, group, first.cause, first, facts, records)


def _supervise_group(group: GroupView, facts: Facts) -> WriteRecords | None:
    """Restart, start or fail the group, or record that it is stable, if one of these is due."""
    if group.restart_request is not None and (group.should_run or group.kind is GroupKind.CACHE):
        # The components that depend on a serving group, such as the router, stop before it.
        members = facts.list_members(group) if group.kind is GroupKind.SERVING else ()
        may_stop = all(component.may_stop(member, facts) for member in members)
        return _restart_group(group, group.restart_request, facts) if may_stop else None
    match group.record.state:
        case GroupState.RUNNING:
            return _check_running_group(group, facts)
        case GroupState.STOPPING:
            return _start_group_when_clean(group, facts)
        case GroupState.FAILED:
            return None


def _check_running_group(group: GroupView, facts: Facts) -> WriteRecords | None:
    """Restart the group if it has failed, should stop or must restart with its worker or in an escalation."""
    if moved := replacements.find_restart_cause(group, facts):
        return _restart_group(group, moved, facts, failures=group.record.failures)
    if facts.node_name in group.record.recovery.vacated_nodes:
        # The group serves without this node, which may be stopped and repaired.
        return None
    has_ranks = group.kind is GroupKind.SERVING
    if has_ranks and not group.should_run:
        # This stops the members on all nodes. The new generation starts only when the group should run again.
        return _restart_group(
            group,
            group.stop_cause or Cause(Reason.OPERATOR, Message("stopped by an operator", "已被手动停止")),
            facts,
        )
    failure = serving.find_failure(group, facts) if has_ranks else cache.find_failure(group, facts)
    match engine_recovery.decide_step(group, failure, facts):
        case Cause() as cause:
            return _restart_or_fail_group(group, cause, facts)
        case EngineRecovery() as recovery:
            return _write_recovery(group, recovery, facts)
    worker_restart = serving.find_restart_cause(group, facts) if has_ranks else None
    if uncounted := worker_restart or escalation_steps.find_group_restart(group, facts):
        return _restart_group(group, uncounted, facts, failures=group.record.failures)
    return _record_stability(group, facts)


def _write_recovery(group: GroupView, recovery: EngineRecovery, facts: Facts) -> WriteRecords:
    record = replace(group.record, recovery=replace(recovery, step=recovery.step + 1))
    return write_records(GroupOperation.RECOVER, group, engine_recovery.describe_step(recovery), record, facts)


def _record_stability(group: GroupView, facts: Facts) -> WriteRecords | None:
    """Reset the failure count, and mark the revision as good, if the group has been ready for long enough."""
    ready_s = facts.now - group.ready_since if group.ready_since is not None else 0.0
    if group.record.failures and ready_s >= FAILURE_RESET_S:
        cause = Cause(Reason.RECOVERED, Message("ready for {:g} min", "已稳定运行 {:g} 分钟", FAILURE_RESET_S / 60))
        return write_records(GroupOperation.RESET_FAILURES, group, cause, replace(group.record, failures=0), facts)
    state = group.record.rollout
    ready_since = group.ready_since
    if state.good == state.revision:
        return None
    reports = facts.cluster.phase_reports(group.name).values()
    if any(report.fails_probes for report in reports):
        return None
    if group.kind is GroupKind.CACHE and ready_since is None and is_serving(group.name, facts):
        # With a fenced node or a stopped worker, the cache is never ready on all nodes.
        ready_since = group.record_read_at
    proven = trial.record_success(group.record.rollout, ready_since, facts.now) if _is_writer(group, facts) else None
    if proven is None or (proven.has_served and any(report.awaits_probes for report in reports)):
        return None
    if not proven.may_return and trial.awaits_joined_groups(group, facts):
        return None
    record = replace(group.record, rollout=proven)
    return write_records(GroupOperation.MARK_GOOD, group, Cause(Reason.READY, ""), record, facts)


def _restart_or_fail_group(group: GroupView, cause: Cause, facts: Facts) -> WriteRecords:
    """Restart the group, or mark it as failed if the cause is permanent or the restart limit is reached."""
    settings = facts.settings
    members = facts.list_members(group)
    max_delay_s = settings.max_delay_s
    if group.kind is GroupKind.SERVING:
        max_delay_s = restart.limit_group_delay(group, settings.group_max_delay_s)
    exemption = next(filter(None, (component.find_exemption(member, facts) for member in members)), "")
    decision = restart.decide_restart(cause, group.record.failures, max_delay_s, facts, exemption)
    if cause.reason in HOST_PROBLEMS and cause.reason is group.record.cause.reason:
        # The condition lasts, and each attempt launches the ranks of all nodes.
        delay_s = min(2 * group.record.backoff_s, settings.max_delay_s)
        decision = replace(decision, delay_s=max(restart.RETRY_DELAY_S, delay_s))
    if decision.delay_s is None:
        return _fail_group(group, decision.cause, facts, decision.failure_count)
    cause = failed_starts.count_failed_start(group, cause, facts)
    return _restart_group(group, cause, facts, failures=decision.failure_count, backoff_s=decision.delay_s)


def _start_group_when_clean(group: GroupView, facts: Facts) -> WriteRecords | None:
    """Start the group once its backoff is over, every node is clean and the members' dependencies are ready."""
    blocker = prerequisites.find_blocker(group, facts)
    if blocker is not None:
        return _fail_group(group, blocker, facts, group.record.failures)
    in_backoff = facts.now < group.record_read_at + group.record.backoff_s
    # The delay after a loss of etcd's data has no failure, and must pass in full.
    if in_backoff and not (group.record.failures and restart.is_host_repaired(group.record_read_at, facts)):
        return None
    # This node first: until it is clean, there is no need to check hundreds of others.
    if prerequisites.find_unmet_here(group, facts) or any(prerequisites.find_unmet(group, facts)):
        return None
    reports = facts.cluster.phase_reports(group.name)
    ports = (reports[node].rpc_port for node in group.nodes if node in reports)
    record = replace(
        group.record,
        state=GroupState.RUNNING,
        rpc_port=next((port for port in ports if port is not None), None),
        etcd_data_id=facts.cluster.etcd_data_id if group.kind is GroupKind.CACHE else "",
        etcd_nodes=etcd_nodes.list_members(facts) if group.kind is GroupKind.CACHE else (),
        coordinators=coordinators.choose_for_start(group, facts) if group.kind is GroupKind.CACHE else {},
        nodes=group.nodes,
        replacements=facts.revisions.replacements.count,
        started_at=facts.to_node_time(facts.now).wall,
        collapsed_node="",
        rollout=replace(group.record.rollout, follows_current=False),
    )
    return write_records(GroupOperation.START, group, group.record.cause, record, facts)


def _publish_phase(group: GroupView, facts: Facts) -> PublishPhase | None:
    """Publish this node's phase if it has changed."""
    if not group.members and facts.node_name not in group.record.nodes:
        return None
    report = phase.build_report(group, facts)
    if phase.is_published(group, report, facts):
        return None
    in_progress = report.phase in (Phase.STOPPING, Phase.STARTING)
    if in_progress and facts.now < group.record_read_at + PROGRESS_DELAY_S:
        return None
    return PublishPhase(group.name, report)


def _restart_group(
    group: GroupView, cause: Cause, facts: Facts, *, failures: int = 0, backoff_s: float = 0.0
) -> WriteRecords:
    """Begin the next generation of the group, and of the groups that restart with it."""
    record = _create_next_record(group, GroupState.STOPPING, cause, facts, failures, backoff_s)
    coupled = coupling.build_records(group, record, facts)
    return write_records(GroupOperation.RESTART, group, record.cause, record, facts, coupled)


def _fail_group(group: GroupView, cause: Cause, facts: Facts, failures: int) -> WriteRecords:
    """Stop the group on all nodes until an operator restarts it."""
    record = _create_next_record(group, GroupState.FAILED, cause, facts, failures)
    return write_records(GroupOperation.FAIL, group, record.cause, record, facts)


def _create_next_record(
    group: GroupView, state: GroupState, cause: Cause, facts: Facts, failures: int, backoff_s: float = 0.0
) -> GroupRecord:
    if cause.component and not cause.node:
        # Other nodes read this record, and may have a component of the same name.
        cause = replace(cause, node=facts.node_name)
    return replace(
        group.record.begin_next_generation(state, cause),
        failures=failures,
        backoff_s=backoff_s,
        longest_stall_s=stall_limit.update_longest_stall(group.record, cause),
        longest_start_s=max(group.record.longest_start_s, cause.worked_s),
        began_at=facts.to_node_time(facts.now),
    )
