"""Build the actions that write to etcd, each with the conditions that its decision relies on."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.action import PublishRequest, RemoveFence, WriteRecords
from yrnode.model.cause import Cause
from yrnode.model.cluster import ClusterState, OperatorRequest
from yrnode.model.conditions import Condition, KeyUnchanged, NoLaterRequest, RingUnused, SameData
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord
from yrnode.model.replacement import REPLACEMENTS


def write_records(
    operation: GroupOperation,
    group: GroupView,
    cause: Cause,
    record: GroupRecord,
    facts: Facts,
    coupled_records: Mapping[str, GroupRecord] | None = None,
) -> WriteRecords:
    """Build a compare-and-swap write of the group's records.

    If several nodes decide on the same records, only one succeeds.
    """
    cluster = facts.cluster
    coupled_records = coupled_records or {}
    conditions: list[Condition] = [require_record(name, cluster) for name in (group.name, *coupled_records)]
    if operation is not GroupOperation.RESTORE_RECORD:
        # An operator may have paused or stopped the group meanwhile, or a node may have been replaced.
        conditions += [NoLaterRequest(cluster.store_version), require_replacements(cluster)]
    if operation is GroupOperation.START:
        conditions += require_used_fences(group, cluster)
    starts_cache = operation is GroupOperation.START and group.kind is GroupKind.CACHE
    if starts_cache:
        conditions.append(SameData(record.etcd_data_id))
    deletes_ring = starts_cache and not record.coordinators
    if deletes_ring:
        conditions.append(require_unused_ring(group, cluster))
    return WriteRecords(operation, group.name, cause, record, tuple(conditions), coupled_records, deletes_ring)


def publish_request(target: str, request: OperatorRequest, cluster: ClusterState) -> PublishRequest:
    stored = cluster.operator_requests.get(target)
    return PublishRequest(target, request, (KeyUnchanged("request", target, stored.mod_revision if stored else 0),))


def remove_fence(cause: Cause, facts: Facts) -> RemoveFence:
    """Build the write that removes this node's fence.

    It fails if a record has changed, because a group may have started meanwhile, relying on the fence.
    """
    node = facts.node_name
    cluster = facts.cluster
    records = (require_record(name, cluster) for name in facts.groups if name in cluster.records)
    return RemoveFence(node, cause, (KeyUnchanged("fence", node, cluster.fences[node].mod_revision), *records))


def require_record(group: str, cluster: ClusterState) -> KeyUnchanged:
    stored = cluster.records.get(group)
    return KeyUnchanged("record", group, stored.mod_revision if stored else 0)


def require_replacements(cluster: ClusterState) -> KeyUnchanged:
    return KeyUnchanged("replacements", REPLACEMENTS, cluster.replacements.mod_revision)


def require_used_fences(group: GroupView, cluster: ClusterState) -> list[KeyUnchanged]:
    """Require that the fences of the group's nodes are unchanged.

    A start does not wait for fenced nodes, so none of them may have returned.
    """
    nodes = sorted(cluster.fences.keys() & {*group.nodes, *group.record.nodes})
    return [KeyUnchanged("fence", node, cluster.fences[node].mod_revision) for node in nodes]


def require_unused_ring(group: GroupView, cluster: ClusterState) -> RingUnused:
    """Require that no worker may still use the datasystem's keys, because deleting them would kill it."""
    reports = cluster.phase_reports(group.name)
    stopped = (
        node for node in group.nodes if node in reports and reports[node].generation == group.record.generation
    )
    return RingUnused(frozenset(stopped))
