"""Find the replicas that are ready on their own nodes, but fail the probes of this node's router."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.explain.incidents.parts import is_ready_for_requests
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ReplicaFailure
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message
from yrnode.model.snapshot import NodeProblem, Snapshot
from yrnode.model.text import shorten_names
from yrnode.policy.routing.backends import describe_probe_failure

REPORT_AFTER_S = 15.0
"""A dead node looks the same until its lease expires, which an election in etcd may delay."""


def update_unreachable_times(snapshot: Snapshot) -> dict[str, float]:
    """Return the new `unreachable_since`."""
    groups = {failure.group for failure in snapshot.replica_failures if failure.is_conclusive}
    known = groups & snapshot.group_layouts.keys() if snapshot.cluster_synced else ()
    unreachable = {name for name in known if is_ready_for_requests(name, snapshot)}
    if not snapshot.cluster_synced or snapshot.now - snapshot.etcd_status_since < REPORT_AFTER_S:
        # The reports of the other nodes may be missing, which is not a recovery.
        unreachable |= {failure.group for failure in list_lasting_failures(snapshot)}
    return {name: snapshot.unreachable_since.get(name, snapshot.now) for name in unreachable}


def list_lasting_failures(snapshot: Snapshot) -> list[ReplicaFailure]:
    groups = {name for name, since in snapshot.unreachable_since.items() if snapshot.now - since >= REPORT_AFTER_S}
    return [failure for failure in snapshot.replica_failures if failure.is_conclusive and failure.group in groups]


def detect_unreachable_ranks(snapshot: Snapshot) -> dict[str, NodeProblem]:
    """Return one problem for all unreachable ranks, because one firewall rule may close every port."""
    failures = list_lasting_failures(snapshot)
    if not failures:
        return {}
    groups = sorted({failure.group for failure in failures})
    detail = shorten_names(
        [Message("{0} at {1}", "{1}：{0}", describe_probe_failure(failure), failure.address) for failure in failures]
    )
    since = min(snapshot.unreachable_since[name] for name in groups)
    return {ROUTER: NodeProblem(explain_unreachable_groups(groups, detail), since)}


def explain_unreachable_groups(groups: Sequence[str], detail: str = "", node: str = "") -> Cause:
    """Return the cause for groups that the router cannot reach.

    It names no component, because both the router and the ranks work.
    """
    message = Message(
        "the router cannot reach the healthy ranks of {}", "路由无法访问 {} 中健康的 rank", shorten_names(groups)
    )
    return Cause(Reason.RANK_UNREACHABLE, message, detail, node=node)
