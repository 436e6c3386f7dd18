"""Decide what only a datasystem before 0.10 needs, whose workers keep their ring in etcd.

The datasystem's keys are deleted in the transaction that starts the cache group. It fails if a worker that may still
run has a key.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.facts import ComponentView, Connection, Facts, GroupView
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.layout import CACHE_GROUP, find_cache
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.message import Message
from yrnode.model.revision import ConfigChange
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.components import mounts

RING_CHECK: CheckName = "ring"


def find_missing_worker(group: GroupView, facts: Facts) -> Cause | None:
    """Return the cause for a restart of all workers, if one of this node works but is not in the ring."""
    if facts.settings.only_exits:
        return None
    for name in group.members:
        worker = facts.components[name]
        is_working = worker.state in PAST_STARTUP and mounts.find_blocking_mount(worker, facts) is None
        if is_working and worker.has_failed(RING_CHECK):
            detail = worker.get_result(RING_CHECK).detail
            return Cause(
                Reason.RING_LOST, Message("is missing in the workers' ring", "不在 worker 的哈希环中"), detail, name
            )
    return None


def is_stopping_for_new_ring(worker: ComponentView, group: GroupView, node: str) -> bool:
    """Whether all workers restart, and this one with them. Their blocks and their keys in etcd are then dropped."""
    is_restart = group.record.state is GroupState.STOPPING and group.should_run
    return is_restart and group.must_stop(worker) and node in group.nodes


def list_silent_workers(facts: Facts) -> list[str]:
    """Return the nodes whose workers a router's node deregisters: they are absent from etcd, and do not answer.

    The ring drops a worker only some time after its lease has ended. Until then its keys stall the other replicas.
    Coordinators drop such a worker by themselves.
    """
    layout = facts.router_layout
    cache = facts.group_layouts.get(find_cache(facts.group_layouts))
    if cache is None or not layout.replicas or facts.node_name not in layout.nodes or not facts.cluster_synced:
        return []
    if (record := get_group_record(CACHE_GROUP, facts)) and record.coordinators:
        return []
    probed = {f.node for f in facts.replica_failures if f.connection is Connection.NO_ANSWER and f.has_answered}
    return [
        node
        for node, absence in facts.absent_nodes.items()
        if node in cache.node_set and (node in probed or absence.connection is Connection.NO_ANSWER)
    ]


def find_outdated_endpoints(record: GroupRecord, facts: Facts) -> ConfigChange | None:
    """Return the change of `etcd.nodes` since the cache has started. A worker reads them only at its start."""
    rendered = facts.revisions.rendered
    revision = rendered.get(record.rollout.revision)
    old = record.etcd_nodes or (revision.etcd_nodes if revision else ())
    new = rendered[facts.revisions.current].etcd_nodes
    if record.state is not GroupState.RUNNING or not old or set(old) == set(new):
        return None
    return ConfigChange("etcd.nodes", list(old), list(new))
