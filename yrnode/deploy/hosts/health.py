"""Read from a daemon's status whether a deployment can go on. Groups and routers of fenced nodes are not awaited."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from yrnode.model.cluster import REQUEST_MARK
from yrnode.model.layout import CACHE_GROUP, ROUTER

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson


def list_fenced_nodes(status: StatusJson) -> list[str]:
    """Return the fenced nodes, also those that run again and still wait for their revision or their image."""
    fenced = [name for name, peer in status["peers"].items() if peer["fenced"]]
    # Only the targets show the fence of the node itself.
    fenced += (node for target in status["config"]["targets"] for node in target["fenced_nodes"])
    return list(dict.fromkeys(fenced))


def list_retired_nodes(status: StatusJson) -> list[str]:
    """Return the nodes that are fenced, and the absent ones that a spare has replaced."""
    spares = status["config"]["spares"]
    replaced = spares["successors"] if spares else ()
    return [*list_fenced_nodes(status), *(name for name in replaced if is_absent(name, status))]


def find_dispensable_nodes(status: StatusJson) -> dict[str, str]:
    """Return the nodes without which a deployment can go on, each with the reason."""
    found = {}
    if spares := status["config"]["spares"]:
        for name in spares["nodes"]:
            if name in spares["successors"]:
                found[name] = f"replaced by {spares['successors'][name]}"
            elif is_absent(name, status):
                found[name] = "an absent spare"
    return found | dict.fromkeys(list_fenced_nodes(status), "fenced")


def is_absent(node: str, status: StatusJson) -> bool:
    return node in status["nodes"] and status["nodes"][node]["state"] == "absent"


def list_fenced_groups(status: StatusJson) -> set[str]:
    """Return the serving groups that have a fenced node."""
    nodes = status["nodes"].keys() & list_fenced_nodes(status)
    return {group for node in nodes for group in status["nodes"][node]["phases"]} - {CACHE_GROUP}


def list_troubles(status: StatusJson | None, ignored: Collection[str] = ()) -> list[str]:
    """Return the reasons why a node is not healthy. A spare without components is healthy, though never ready.

    `ignored` has keys of `unready` that do not count.
    """
    if status is None:
        return ["yrnode does not respond"]
    if blocker := status["config"]["blocker"]:
        return [blocker]
    if not status["components"]:
        return []
    groups = list_fenced_groups(status)
    waiting = groups | {name for name, component in status["components"].items() if component["group"] in groups}
    return [reason for name, reason in status["unready"].items() if name not in {*waiting, *ignored}]


def is_serving(status: StatusJson) -> bool:
    """Return whether the cluster serves requests, and lacks at most the groups and routers of fenced nodes."""
    service = status["service"]
    if not service["parts"].keys() <= _list_fenced_parts(status):
        return False
    if service["state"] in ("serving", "reduced"):
        return True
    # Without a router, the headline needs every group.
    groups = (group for name, group in status["cluster_groups"].items() if name != CACHE_GROUP)
    return not status["routers"] and any(group["state"] == "ready" for group in groups)


def _list_fenced_parts(status: StatusJson) -> set[str]:
    return list_fenced_groups(status) | {f"{ROUTER} on {node}" for node in list_fenced_nodes(status)}


def find_need_for_action(status: StatusJson) -> str:
    """Return why the cluster will not serve without an operator, or an empty string."""
    service = status["service"]
    fenced = list_fenced_nodes(status)
    for incident in status["incidents"]:
        if incident["advice"]["action_needed"] and incident["advice"]["values"].get("node") not in fenced:
            details = (culprit["detail"] for culprit in incident["culprits"][:1])
            return "; ".join(filter(None, (incident["cause"], *details, incident["advice"]["text"])))
    stopped = {name for name, group in status["cluster_groups"].items() if group["state"] == "stopped"}
    if stopped - list_fenced_groups(status) and service["state"] in ("reduced", "stopped"):
        return service["headline"]
    return f"{service['headline']}; {fenced[0]} is fenced" if fenced and _needs_fenced_node(status) else ""


def _needs_fenced_node(status: StatusJson) -> bool:
    """Return whether fenced nodes have all routers, or all groups that could serve some kind of request."""
    groups = list_fenced_groups(status)
    if not status["routers"]:
        return status["cluster_groups"].keys() - {CACHE_GROUP} <= groups
    if status["routers"].keys() <= set(list_fenced_nodes(status)):
        return True
    replaceable = {name for names in status["config"]["replica_sets"] if set(names) - groups for name in names}
    return status["service"]["state"] != "reduced" and bool(status["service"]["parts"].keys() & groups - replaceable)


def is_drained_by_deploy(status: StatusJson) -> bool:
    return has_deploy_mark(status["node"], status)


def has_deploy_mark(target: str, status: StatusJson) -> bool:
    """Return whether the operator's request for this target comes from a deployment."""
    request = status["operator_requests"].get(target)
    drain = status["drain"] if target == status["node"] else None
    source = request or drain
    command = source["command"] if source else None
    return command is not None and command["note"] == REQUEST_MARK
