"""Find the ranks without a circuit breaker that stall on a worker which was lost together with etcd.

Such an engine takes one step after each timeout, so its checks see progress while its clients get no response.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.incident import Problem
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.ranks.cache_users import lacks_breaker, list_workers_lost_with_etcd

RECENT_S = 75.0
"""Longer than the default timeout of the datasystem's client, after which a rank logs its next error."""


def add_stall(evidence: FeatureEvidence, rank: ComponentView, now: float) -> FeatureEvidence:
    has_late_canary = rank.get_result("canary").measurements.keys() & {"missed", "queued", "no_verdict"}
    return replace(evidence, stalled_at=now) if has_late_canary or rank.fails_now("progress") else evidence


def find_stalled_groups(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each group of this node that stalls on a lost worker.

    These problems are not published, so no restart and no routing depends on them.
    """
    if not (lost := ", ".join(list_workers_lost_with_etcd(snapshot))):
        return
    stalled = {rank.restart_unit: rank.name for rank in snapshot.components.values() if _is_stalled(rank, snapshot)}
    for group, rank in stalled.items():
        message = Message(
            "its requests stall on the lost cache worker on {}", "其请求因 {} 上丢失的缓存 worker 而停顿", lost
        )
        detail = Message(
            "no restart: it has no circuit breaker, and that worker is dropped only when etcd is back",
            "不会重启：它没有熔断器，而该 worker 要等 etcd 恢复后才会被移除",
        )
        cause = Cause(Reason.NOT_ANSWERING, message, detail, rank, snapshot.node_name)
        yield Problem(cause, snapshot.to_node_time(snapshot.etcd_status_since), interrupts=group)


def _is_stalled(rank: ComponentView, snapshot: Snapshot) -> bool:
    evidence = rank.features.get(Feature.CACHE)
    if evidence is None or rank.state is not ComponentState.READY or not lacks_breaker(rank, snapshot):
        return False
    since = max(snapshot.etcd_status_since, snapshot.now - RECENT_S)
    return evidence.last_at > since and evidence.stalled_at > since
