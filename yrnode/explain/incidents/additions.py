"""Recognize a group that is being added. Until it first gets requests, the service has lost nothing without it."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.explain.incidents.parts import Condition, HeadlinePart
from yrnode.model.derived import derive_once
from yrnode.model.layout import ROUTER
from yrnode.model.revision import get_number
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.revisions.report import collect_revision_reports


def is_being_added(name: str, part: HeadlinePart, snapshot: Snapshot) -> bool:
    if part.condition is not Condition.STARTING or part.loss or name not in snapshot.group_layouts:
        return False
    return _is_new_group(name, snapshot) or any(name not in groups for groups in _list_good_routers(snapshot))


def replaces_missing_group(name: str, working: Collection[str], snapshot: Snapshot) -> bool:
    """Whether a group that no longer works has served its model, in the last revision that lacked it."""
    rendered = snapshot.revisions.rendered
    models = snapshot.group_layouts[name].served_names
    for revision in sorted(rendered, key=get_number, reverse=True):
        layouts = rendered[revision].layouts
        groups = set(rendered[revision].router.groups or layouts)
        if name not in groups:
            return any(models & layouts[other].served_names for other in groups.difference(working))
    return False


def _is_new_group(name: str, snapshot: Snapshot) -> bool:
    """Whether it has never been ready, and is no part of the cluster's first start."""
    record = get_group_record(name, snapshot)
    if record is None:
        # etcd may have lost the record of an old group, which only its own nodes can restore.
        is_new = snapshot.absent_nodes.keys().isdisjoint(snapshot.group_layouts[name].nodes)
    else:
        is_new = not record.rollout.last_served
    return is_new and get_number(snapshot.revisions.current) > 1


@derive_once
def _list_good_routers(snapshot: Snapshot) -> list[frozenset[str]]:
    """Return the groups of each router's good revision.

    A router keeps its previous revision as the good one for some minutes after its rollout.
    """
    routers = filter(None, (report.components.get(ROUTER) for report in collect_revision_reports(snapshot).values()))
    layouts = filter(None, (snapshot.revisions.get_router_layout(router.rollout.good) for router in routers))
    return [frozenset(layout.groups) for layout in layouts]
