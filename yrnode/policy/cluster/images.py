"""Hold the start of ranks whose node has the wrong image. Running ranks are never stopped for that."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts
from yrnode.model.message import Message
from yrnode.model.revision import ImageStage, RevisionReport
from yrnode.policy.cluster import fences


def find_missed_image(facts: Facts) -> Cause | None:
    """Return a cause if this node returns with another image than the cluster has by now.

    Any other node may differ from the revision, as it must while a new image is rolled out.
    """
    revisions = facts.revisions
    problem = revisions.describe_wrong_image(revisions.own_image)
    if not problem or not fences.is_returning(facts):
        return None
    return Cause(Reason.WRONG_IMAGE, Message("does not start: its node {}", "无法启动：其节点{}", problem))


def holds_start(group: str, facts: Facts) -> bool:
    return bool(find_missed_image(facts)) or any(_list_differing_nodes(group, facts))


def find_mixed_images(group: str, facts: Facts) -> Cause | None:
    """Return a cause if the group would start on mixed images, and no deployment is about to end that."""
    differing = (node for node in _list_differing_nodes(group, facts) if node not in facts.deploy_stops)
    if (node := next(differing, None)) is None:
        return None
    own = facts.revisions
    other = facts.cluster.nodes[node].health.revisions
    here, there = (own.own_image_id, other.image_id) if own.own_image == other.image else (own.own_image, other.image)
    return Cause(
        Reason.WRONG_IMAGE,
        Message(
            "does not start on mixed images: its node has {}, and {} has {}",
            "镜像不一致，无法启动：其节点为 {}，而 {} 为 {}",
            here,
            node,
            there,
        ),
    )


def _list_differing_nodes(group: str, facts: Facts) -> Iterator[str]:
    own = facts.revisions
    if own.own_image:
        report = RevisionReport(image=own.own_image, image_id=own.own_image_id, image_stage=own.image_stage)
        yield from list_conflicts(report, facts.node_name, group, facts)


def list_conflicts(report: RevisionReport, in_place_of: str, group: str, facts: Facts) -> Iterator[str]:
    """Yield the nodes with which the report's image would be mixed, if one node of the group had it.

    Prefill and decode count together, because two versions of vLLM may be unable to exchange blocks.
    """
    layouts = facts.group_layouts
    if not report.image or group not in layouts:
        return
    peers = (name for name in layouts[group].peers if name in layouts and _may_run(name, facts))
    for node in (node for name in (group, *peers) for node in layouts[name].nodes):
        other = facts.cluster.nodes.get(node)
        is_compared = node != in_place_of and node not in facts.cluster.fences
        if other and is_compared and _are_mixed(report, other.health.revisions, facts):
            yield node


def _may_run(group: str, facts: Facts) -> bool:
    requests = map(facts.operator_requests.get, (group, *facts.group_layouts[group].nodes))
    is_stopped = any(request and not request.should_run and not request.is_deploy_stop for request in requests)
    return not is_stopped and not fences.list_fenced_members(group, facts)


def _are_mixed(one: RevisionReport, other: RevisionReport, facts: Facts) -> bool:
    if not other.image or (other.image_id and other.image_id == one.image_id):
        return False
    if one.image_stage != other.image_stage or one.image_stage is ImageStage.INTERIM:
        return True
    # Each host may have its own build under one name. If the file names no image, each may also have its own name.
    return bool(facts.revisions.current_image) and one.image != other.image
