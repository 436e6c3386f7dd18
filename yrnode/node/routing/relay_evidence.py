"""Answer the traffic check of a rollout from the records of this node's relay."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated

from yrnode.interface.doc import Doc
from yrnode.model.errors import UsageError
from yrnode.model.limits import Name
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic_check import RelayEvidence
from yrnode.model.versions import SIXTH_VERSION
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.revisions.joined_groups import get_group_rollout
from yrnode.policy.revisions.traffic_evidence import GroupUpdate, Settings, find_evidence
from yrnode.policy.routing.recent_requests import RecentRequests
from yrnode.programs.vllm.spec.acceptance import read_acceptance_settings
from yrnode.programs.vllm.spec.speed_settings import describe_speed_settings


@dataclass(frozen=True)
class TrafficQuery:
    groups: Annotated[dict[Name, tuple[Name, ...]], Doc("the replicas that lack its change, keyed by updated group")]
    has_new_image: Annotated[bool, Doc("the groups have another image, and have kept their revisions")] = False


def build_evidence(
    query: TrafficQuery, recent: RecentRequests, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> RelayEvidence:
    """`loaded`: the revisions by their ID."""
    if not recent.is_recorded:
        return RelayEvidence(snapshot.node_name, {}, f"its relay does not run, or is older than {SIXTH_VERSION}")
    requests = recent.list_since(-math.inf)
    groups = {}
    for name in (name for name in query.groups if name in snapshot.router_layout.groups):
        update = _describe_update(name, query, loaded, snapshot)
        # Behind a router, only streams name their group. It has had about its share of the other requests.
        count = recent.counts.get(name, 0.0) + recent.counts.get("", 0.0) / len(update.generations)
        groups[name] = replace(find_evidence(update, requests, snapshot.now), requests=round(count))
    return RelayEvidence(snapshot.node_name, groups)


def _describe_update(
    name: str, query: TrafficQuery, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> GroupUpdate:
    def read_settings(group: str, revision: str = "") -> Settings:
        found = loaded.get(revision or get_group_rollout(group, snapshot).revision)
        return _read_settings(found, group) if found else {}

    record = get_group_record(name, snapshot)
    if record is None:
        raise UsageError(f"traffic-check: there is no group {name}")
    records = ((group, get_group_record(group, snapshot)) for group in snapshot.router_layout.get_pool(name))
    return GroupUpdate(
        name,
        record.started_at,
        before=read_settings(name, "" if query.has_new_image else record.rollout.good),
        after=read_settings(name),
        old_replicas={other: read_settings(other) for other in query.groups[name]},
        generations={group: found.generation for group, found in records if found},
    )


def _read_settings(revision: LoadedRevision, name: str) -> Settings:
    """Return those that decide which requests the group's first rank accepts, and how fast its ranks are."""
    acceptance = next(iter(read_acceptance_settings(revision.cluster, name).values()), {})
    speeds = describe_speed_settings(revision.cluster).get(name, {})
    return {**acceptance, "speed": sorted(speeds.values())}
