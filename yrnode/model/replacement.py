"""Spare nodes, and the replacements by which they have got the roles of other nodes.

A replacement changes no revision. It is applied to each one when that is read, as if the two nodes had exchanged
their names in all roles. So the replaced node becomes a spare.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from yrnode.model.incident import NodeTime
from yrnode.model.limits import Count, Name, Text, WallTime
from yrnode.model.message import Message
from yrnode.model.revision import Revision

REPLACEMENTS = "replacements"
"""The name of the actions that write them."""


@dataclass(frozen=True)
class Machine:
    """The keys of a node that stay with it when its roles change. `env`: without secrets."""

    address: Name
    nic: Name | None = None
    env: Mapping[Name, str] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        IPv4Address(self.address)


@dataclass(frozen=True)
class Replacement:
    """One replacement, by which the node `new` gets all roles of `old`.

    `number`: counted from 1. `requested_by`: empty if it was automatic. `revision`: the number of the one that was
    current. `machine`: `new` as it was then, for earlier revisions.
    """

    number: Count
    old: Name
    new: Name
    revision: Count
    machine: Machine
    at: NodeTime
    requested_by: Text = ""

    def describe(self) -> str:
        origin = Message("requested by {}", "由 {} 请求", self.requested_by) if self.requested_by else "automatic"
        return Message("{} has its roles now ({})", "其角色已由 {} 接替（{}）", self.new, origin)


@dataclass(frozen=True)
class Replacements:
    """The key in etcd, which every node saves. `history`: oldest first."""

    history: tuple[Replacement, ...] = ()
    mod_revision: int = field(default=0, compare=False)

    @property
    def count(self) -> int:
        return self.history[-1].number if self.history else 0

    def select_effective(self, revision: Revision, active: Iterable[str], spares: Iterable[str]) -> list[Replacement]:
        """Return those that apply to the revision, whose text has these nodes.

        One applies if `old` has roles. A later revision must also have `new` as a spare, so a file that gives it a
        role, or removes it, ends the replacement. In an earlier one, `new` may have roles that it has given up since.
        """
        with_roles = set(active)
        idle = set(spares)
        effective = []
        for step in self.history:
            is_open = step.number > revision.replacements and step.old in with_roles
            if is_open and (revision.number <= step.revision or step.new in idle):
                effective.append(step)
                if step.new not in with_roles:
                    with_roles ^= {step.old, step.new}
                    idle = (idle - {step.new}) | {step.old}
        return effective


def find_successors(steps: Iterable[Replacement]) -> dict[str, str]:
    """Return by node of the file which other node has its roles after these replacements."""
    origins: dict[str, str] = {}
    for step in steps:
        origins[step.new] = origins.pop(step.old, step.old)
    return {origin: node for node, origin in origins.items() if node != origin}


@dataclass(frozen=True)
class SpareSettings:
    """The section `spares` of a revision, after the replacements.

    `machines`: by spare, in the order in which they are used.
    """

    machines: Mapping[str, Machine] = field(default_factory=dict)
    is_automatic: bool = False
    after_s: float = 0.0
    period_s: float = 0.0


@dataclass(frozen=True)
class Shutdown:
    """A node's daemon was stopped in order. The node removes this key when it registers again."""

    at: WallTime = 0.0
