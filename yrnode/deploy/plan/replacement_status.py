"""Read from the nodes' statuses whether new containers serve, are still starting or have failed. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from typing import TYPE_CHECKING

from yrnode.deploy.hosts.health import has_deploy_mark, list_fenced_nodes
from yrnode.deploy.plan.replacement_plan import RoleHealth
from yrnode.model.cause import COUNTED_REASONS, HOST_PROBLEMS, Reason
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ETCD_COMPONENT, KEEPALIVED, RELAY, ROUTER
from yrnode.policy.ranks.wrong_answers import ANSWERS_CHECK
from yrnode.policy.revisions.trial import MAX_FAILURES

if TYPE_CHECKING:
    from yrnode.interface.status import CheckJson, StatusJson

BLOCKED_AFTER_S = 300.0
ROUTER_PARTS = (ROUTER, RELAY, KEEPALIVED)
_WRONG_ANSWERS = (Reason.WRONG_ANSWERS.value, Reason.MODEL_COLLAPSED.value)
_COUNTED = {reason.value for reason in COUNTED_REASONS}
_BLOCKING = {reason.value for reason in (*HOST_PROBLEMS, Reason.START_STUCK)}


def build_health(statuses: Mapping[str, StatusJson | None], idle: Collection[str] = ()) -> RoleHealth:
    """Summarize the statuses of all deployed nodes as a `RoleHealth`.

    `idle` has further groups that need not serve.
    """
    present = {node: status for node, status in statuses.items() if status}
    if not present:
        return RoleHealth()
    status = max(present.values(), key=lambda each: each["etcd"]["available"])
    places = status["component_nodes"]
    ranks = ((name.split("/")[1], node) for name in places if name.startswith("rank/") for node in places[name])
    groups = group_pairs(ranks)
    stopped = list_stopped_by_operator(status)
    up = {node for node, each in status["nodes"].items() if each["state"] == "up"}
    usable = (statuses.keys() | up) - stopped - set(list_fenced_nodes(status))
    routers = {
        node: own for node, own in present.items() if ROUTER in own["components"] and are_ready(own, *ROUTER_PARTS)
    }
    ready = (name for name, group in status["cluster_groups"].items() if name in groups and group["state"] == "ready")
    members = frozenset(places.get(ETCD_COMPONENT, ()))
    return RoleHealth(
        groups,
        status["config"]["replica_sets"],
        members,
        frozenset(places.get(ROUTER, ())),
        ready_groups=frozenset(name for name in ready if all(_is_routed(name, own) for own in routers.values())),
        ready_members=members.intersection(node for node, own in present.items() if are_ready(own, ETCD_COMPONENT)),
        ready_routers=frozenset(node for node in routers if _is_seen_serving(node, routers.values())),
        idle_groups=frozenset(name for name in groups if name in {*stopped, *idle} or set(groups[name]) - usable),
    )


def are_ready(status: StatusJson, *names: str) -> bool:
    """Whether those of the components that the node has are ready."""
    return all(status["components"][name]["state"] == "ready" for name in names if name in status["components"])


def list_unready(status: StatusJson | None) -> list[str]:
    """Return the node's components outside any group that should run, but are not ready."""
    components = status["components"].items() if status else ()
    singles = ((name, each) for name, each in components if each["group"] is None)
    return [name for name, each in singles if each["should_run"] and each["state"] != "ready"]


def _is_seen_serving(node: str, observers: Iterable[StatusJson]) -> bool:
    """Whether the node's router passes requests according to each of the `observers` that reaches etcd.

    A stopping router waits for a failover only if its own node knows of another one that serves.
    That is some time after the other one is ready, which first has to pass its test.
    """
    views = (status["routers"].get(node) for status in observers if status["etcd"]["available"])
    return all(view["state"] == "ready" for view in views if view)


def _is_routed(group: str, status: StatusJson) -> bool:
    backends = status["router"]["backends"] if status["router"] else []
    states = [backend["state"] for backend in backends if backend["group"] == group]
    return not states or "in" in states


def list_stopped_by_operator(status: StatusJson) -> set[str]:
    requests = status["operator_requests"].items()
    return {name for name, each in requests if not each["should_run"] and not has_deploy_mark(name, status)}


def list_awaited(status: StatusJson, groups: Collection[str], ignored: Collection[str]) -> Iterator[str]:
    """Yield what does not serve yet: the `groups`, and the node's components except the `ignored` ones."""
    for name, component in status["components"].items():
        if name in ignored or not component["should_run"] or component["group"] not in (None, *groups):
            continue
        answers = component["checks"].get(ANSWERS_CHECK)
        if component["state"] != "ready":
            yield f"{name} is {component['state']} ({component['reason']})"
        elif answers and _is_awaited(answers):
            yield f"{name} has not passed the check of its responses"
    for name, group in status["cluster_groups"].items():
        if name in groups and group["state"] != "ready":
            yield f"{name} is {group['state']}"


def _is_awaited(check: CheckJson) -> bool:
    """Return whether a rolling update still waits for this check to pass. It skips one that is off or impossible."""
    return check["status"] == "fail" or check["is_awaited"]


def list_failures(status: StatusJson, groups: Collection[str], ignored: Collection[str]) -> Iterator[str]:
    """Yield why the node's new container has failed. As for a new revision, the first failure of a rank is enough."""
    for name, component in status["components"].items():
        group, failure = component["group"], component["last_failure"]
        if name in ignored or group not in (None, *groups):
            continue
        unit = status["groups"][group] if group else component
        is_final = unit["state"] == "failed" or unit["failures"] >= (1 if group else MAX_FAILURES)
        if failure and failure["reason"] in _COUNTED and is_final and component["state"] != "ready":
            yield "; ".join(filter(None, (f"{name}: {failure['message']}", failure["detail"])))
        if fault := component["fault"]:
            has_lasted = _parse_time(status["at"]) - _parse_time(fault["since"]) >= BLOCKED_AFTER_S
            if fault["kind"] in _WRONG_ANSWERS or (fault["kind"] in _BLOCKING and has_lasted):
                yield fault["text"]


def _parse_time(text: str) -> float:
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()
