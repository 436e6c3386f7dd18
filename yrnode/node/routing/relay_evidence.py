"""Answer the traffic check of a rollout from the records of this node's relay."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated

from yrnode.interface.doc import Doc
from yrnode.model.errors import UsageError
from yrnode.model.limits import Name
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic_check import RelayEvidence
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.node.routing.relay_routes import build_routes
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.revisions.joined_groups import get_group_rollout
from yrnode.policy.revisions.traffic_evidence import GroupUpdate, RelayRecords, find_evidence
from yrnode.policy.routing.recent_requests import RecentRequests, RunningRequests, SampledRequest
from yrnode.policy.routing.rejections import Settings
from yrnode.programs.vllm.spec.acceptance import read_acceptance_settings
from yrnode.programs.vllm.spec.speed_settings import describe_speed_settings


@dataclass(frozen=True)
class TrafficQuery:
    groups: Annotated[dict[Name, tuple[Name, ...]], Doc("the replicas that lack its change, keyed by updated group")]
    has_new_image: Annotated[bool, Doc("the groups have another image, and have kept their revisions")] = False
    only_errors: Annotated[tuple[Name, ...], Doc("the groups whose speed and output are not compared")] = ()


async def build_evidence(
    query: TrafficQuery, recent: RecentRequests, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> RelayEvidence:
    """Compare the updated groups with their past and their replicas. `loaded`: the revisions by their ID."""
    if not recent.is_recorded:
        return RelayEvidence(snapshot.node_name, {}, "its relay does not run")
    # With many replicas, the comparison takes longer than the event loop may pause.
    requests = recent.list_since(-math.inf)
    counts = dict(recent.counts)
    return await asyncio.to_thread(_compare_groups, query, requests, recent.running, counts, dict(loaded), snapshot)


def _compare_groups(
    query: TrafficQuery,
    requests: Sequence[SampledRequest],
    running: RunningRequests,
    counts: Mapping[str, float],
    loaded: Mapping[str, LoadedRevision],
    snapshot: Snapshot,
) -> RelayEvidence:
    records = RelayRecords(requests, running)
    groups = {}
    for name in (name for name in query.groups if name in snapshot.router_layout.groups):
        update = _describe_update(name, query, loaded, snapshot)
        # Behind a router, only streams name their group. It has had about its share of the other requests.
        count = counts.get(name, 0.0) + counts.get("", 0.0) / len(update.generations)
        groups[name] = replace(find_evidence(update, records, snapshot.now), requests=round(count))
    return RelayEvidence(snapshot.node_name, groups)


def _describe_update(
    name: str, query: TrafficQuery, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> GroupUpdate:
    record = get_group_record(name, snapshot)
    if record is None:
        raise UsageError(f"traffic-check: there is no group {name}")
    after = loaded.get(record.rollout.revision)
    before = after if query.has_new_image else loaded.get(record.rollout.good or record.rollout.revision)
    others = {other: loaded.get(get_group_rollout(other, snapshot).revision) for other in query.groups[name]}
    speeds = _list_speeds(before, name)
    records = ((group, get_group_record(group, snapshot)) for group in snapshot.router_layout.get_pool(name))
    return GroupUpdate(
        name,
        record.started_at,
        before=_read_settings(before, name),
        after=_read_settings(after, name),
        old_replicas={other: _read_settings(revision, other) for other, revision in others.items()},
        generations={group: found.generation for group, found in records if found},
        models=build_routes(after.cluster, None).get("models", {}).get(name, ()) if after else (),
        was_as_fast=all(_list_speeds(revision, other) == speeds for other, revision in others.items()),
        reads_only_errors=name in query.only_errors,
    )


def _read_settings(revision: LoadedRevision | None, name: str) -> Settings:
    """Return those that decide which requests the group's first rank accepts."""
    return next(iter(read_acceptance_settings(revision.cluster, name).values()), {}) if revision else {}


def _list_speeds(revision: LoadedRevision | None, name: str) -> list[str]:
    return sorted(describe_speed_settings(revision.cluster).get(name, {}).values()) if revision else []
