"""Decide which nodes run the coordinators of datasystem 0.10, and when the cache needs others.

Every worker and coordinator has the list of all coordinators on its command line. Two lists could mean two rings. So
the start of the cache stores the list in its record, and all processes of that generation get that one, whatever has
become of `etcd.nodes` since. A record without a list means that the workers meet in etcd, as before 0.10.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.layout import CACHE_GROUP, COORDINATOR, choose_coordinators
from yrnode.model.lifecycle import PAST_STARTUP, Tier
from yrnode.model.message import Message
from yrnode.model.revision import ConfigChange
from yrnode.model.text import join_names
from yrnode.policy.components import etcd_nodes
from yrnode.policy.components.etcd_member import get_quorum_size

HEAD_START_S = 10.0
"""When the cache starts, a worker waits at most this long for the coordinator of its node."""


def choose_for_start(cache: GroupView, facts: Facts) -> dict[str, str]:
    """Return the coordinators of a cache that starts now. There are none unless most workers need them."""
    needs = _list_needs(cache, facts)
    return _choose(facts) if 2 * sum(needs.values()) > len(needs) else {}


def _choose(facts: Facts) -> dict[str, str]:
    addresses = facts.group_layouts[CACHE_GROUP].coordinator_addresses
    members = [node for node in etcd_nodes.list_members(facts) if node in addresses]
    workers = [node for node in addresses if node not in facts.cluster.fences]
    if len(set(members) - facts.cluster.fences.keys()) < get_quorum_size(len(members)):
        # A fenced node may still run its member of etcd, but it starts no coordinator.
        members = []
    return {node: addresses[node] for node in choose_coordinators(members, workers)}


def _list_needs(cache: GroupView, facts: Facts) -> dict[str, bool]:
    """Return by node whether its worker needs a coordinator, if it has reported for this generation."""
    reports = facts.cluster.phase_reports(cache.name)
    current = (
        node for node in cache.nodes if node in reports and reports[node].generation == cache.record.generation
    )
    return {node: reports[node].uses_coordinator for node in current}


def is_unused(component: ComponentView, facts: Facts) -> bool:
    """Whether it is a coordinator that the cache's record does not name."""
    return component.tier is Tier.COORDINATOR and facts.node_name not in facts.groups[CACHE_GROUP].record.coordinators


def is_starting_first(worker: ComponentView, cache: GroupView, facts: Facts) -> bool:
    """Whether the worker lets the coordinator of its node start first."""
    own = facts.components.get(COORDINATOR)
    if own is None or own is worker or not own.should_run or own.state in PAST_STARTUP:
        return False
    return facts.now < cache.record_read_at + HEAD_START_S


def gets_new_attempt(component: ComponentView, facts: Facts) -> bool:
    """Whether it is a coordinator that had failed before the cache began to restart."""
    cache = facts.groups.get(CACHE_GROUP) if component.tier is Tier.COORDINATOR else None
    return cache is not None and cache.must_stop(component) and component.since < cache.record_read_at


def find_other_release(worker: ComponentView, facts: Facts) -> Cause | None:
    """Return why the worker cannot join the running cache, if its datasystem is of the other generation."""
    record = facts.groups[CACHE_GROUP].record if worker.spec.cache_group else None
    if record is None or worker.tier is not Tier.CACHE or record.state is not GroupState.RUNNING:
        return None
    if worker.spec.uses_coordinator == bool(record.coordinators):
        return None
    own = worker.spec.release or Message("of an unknown release", "未知版本")
    others = (
        Message("0.10 or later", "0.10 或更高版本")
        if record.coordinators
        else Message("a release before 0.10", "低于 0.10 的版本")
    )
    message = Message(
        "cannot start: this node has datasystem {}, but the cache runs {}",
        "无法启动：本节点的数据系统为 {}，而缓存运行的是 {}",
        own,
        others,
    )
    return Cause(Reason.WRONG_DATASYSTEM, message, "", worker.name)


def find_restart_cause(cache: GroupView, facts: Facts) -> Cause | None:
    """Return why the cache cannot go on with the coordinators of its record, if it cannot."""
    chosen = cache.record.coordinators
    gone = [node for node in chosen if _is_gone(node, cache, facts)]
    if gone and len(chosen) - len(gone) < get_quorum_size(len(chosen)):
        return Cause(
            Reason.RING_LOST,
            Message(
                "the coordinator on {} cannot return at its address",
                "{} 上的 Coordinator 无法在原地址恢复",
                join_names(gone),
            ),
        )
    if not any(find_other_release(worker, facts) for worker in facts.list_members(cache)):
        return None
    needs = _list_needs(cache, facts)
    if set(cache.nodes) - facts.cluster.fences.keys() <= needs.keys() and bool(chosen) not in needs.values():
        return Cause(
            Reason.RING_LOST,
            Message("all nodes have another release of the datasystem now", "所有节点均已换用其他版本的数据系统"),
        )
    return None


def _is_gone(node: str, cache: GroupView, facts: Facts) -> bool:
    """Whether the node of a coordinator has left the cache, is fenced, or has got another address or port."""
    recorded = cache.record.coordinators[node]
    address = facts.group_layouts[cache.name].coordinator_addresses.get(node, recorded)
    return node not in cache.nodes or node in facts.cluster.fences or address != recorded


def find_outdated_list(record: GroupRecord, facts: Facts) -> ConfigChange | None:
    """Return how a restart of the cache would change its coordinators, if they would then outlive more losses.

    With an external etcd, other nodes of the same number are no gain.
    """
    if record.state is not GroupState.RUNNING or not record.coordinators:
        return None
    remaining = record.coordinators.keys() & facts.group_layouts[CACHE_GROUP].coordinator_addresses.keys()
    chosen = _choose(facts)
    has_left_etcd = bool(etcd_nodes.list_members(facts)) and remaining != chosen.keys()
    is_outdated = has_left_etcd or len(remaining) < max(len(chosen), len(record.coordinators))
    return ConfigChange("coordinators", list(record.coordinators), list(chosen)) if is_outdated else None


def format_addresses(coordinators: Mapping[str, str]) -> str:
    """Return the list as the datasystem's flags take it."""
    return ",".join(coordinators.values())
