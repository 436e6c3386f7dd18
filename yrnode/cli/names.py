"""Errors for a name that is unknown, or that belongs to another node."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from typing import TYPE_CHECKING

from yrnode.model.errors import UsageError
from yrnode.model.text import shorten_names

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson


def reject_remote_component(command: str, name: str, status: StatusJson) -> None:
    if name not in status["components"] and (nodes := status["component_nodes"].get(name)):
        line = shlex.join(("yrnode", command, name))
        raise UsageError(f"{name} runs on {shorten_names(nodes)}, not on {status['node']}; run there: {line}")


def reject_unknown_name(name: str, status: StatusJson) -> None:
    components = {**status["components"], **status["component_nodes"]}
    known: dict[str, Collection[str]] = {
        "groups": status["cluster_groups"],
        "components": components,
        "nodes": status["nodes"],
    }
    if not any(name in names for names in known.values()):
        choices = "; ".join(f"{kind}: {shorten_names(list(names))}" for kind, names in known.items())
        raise UsageError(f"no group, component, node or incident {name!r}; {choices}")
