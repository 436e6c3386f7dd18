"""Read facts that earlier daemons report only within their messages and problems. Those can no longer change."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from yrnode.interface.revisions import TargetJson
    from yrnode.interface.status import ComponentFaultJson, OperatorCommandJson, StatusJson

_REQUEST = re.compile(r"(?P<verb>stop|drain) requested by .+? on [^\s:]+(?:: (?P<note>.*))?")
_REJECTION = re.compile(r"^node (\S+) rejects ")


def read_unready(status: StatusJson) -> dict[str, str]:
    if "unready" in status:
        return status["unready"]
    return {reason.partition(" ")[0]: reason for reason in status["reasons"]}


def read_rejecting_nodes(target: TargetJson) -> list[str]:
    if "rejected_by" in target:
        return target["rejected_by"]
    return _REJECTION.findall(target.get("rejection", ""))


def read_component_faults(name: str, status: StatusJson) -> list[ComponentFaultJson]:
    """Return the faults of a component from a daemon's status.

    A daemon before 0.6.0 reports the faults of a component only among the problems.
    """
    component = status["components"][name]
    if "fault" in component:
        return [component["fault"]] if component["fault"] else []
    return [each for each in status["problems"] if (each["node"], each["component"]) == (status["node"], name)]


def read_command(target: str, status: StatusJson) -> OperatorCommandJson | None:
    """Return the command that has stopped the target, or that still drains the node of the status."""
    if request := status["operator_requests"].get(target):
        return request.get("command") or _parse_command(request["reason"])
    drain = status["drain"]
    if drain is None or target != status["node"]:
        return None
    if "command" in drain:
        return drain["command"]
    commands = (_parse_command(part["detail"]) for part in status["service"]["parts"].values())
    return next(filter(None, commands), None)


def _parse_command(text: str) -> OperatorCommandJson | None:
    found = _REQUEST.search(text)
    return {"verb": found["verb"], "note": found["note"] or ""} if found else None
