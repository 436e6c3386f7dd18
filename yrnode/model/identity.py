"""Which daemon this is, and which user has sent a request to it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote

from yrnode.model.message import Message, place_on_node

OPERATOR_VARIABLE = "YRNODE_OPERATOR"
"""`USER@MACHINE` of the operator, for a command that was forwarded. The command sends it in `OPERATOR_HEADER`."""
OPERATOR_HEADER = "Yrnode-Operator"
_MAX_OPERATOR_PART = 64


@dataclass(frozen=True)
class DaemonIdentity:
    """The node, cluster and version of this daemon. `started_at` is wall time in seconds."""

    node: str
    cluster: str
    version: str
    started_at: float
    startup_settings: Mapping[str, str] = field(default_factory=dict)
    """By key of the cluster file, the values that the daemon has read only at its start."""


@dataclass(frozen=True)
class Requester:
    """The user who has sent a request.

    `user`: a name for causes, "root". `identity`: for the one event that records the request, "root (uid 0, pid 71:
    yrnode stop worker)". `operator`: for a command from another machine, "alice on desk".
    """

    user: str
    identity: str
    operator: str = ""

    def describe(self, node: str) -> str:
        """Return the user and the machine, for a record of this node."""
        if self.operator:
            return Message("{} via {}", "{}（经由 {}）", self.operator, node)
        return place_on_node(self.user, node)


def parse_operator(encoded: str) -> str:
    """Turn a percent-encoded `USER@MACHINE` into "USER on MACHINE", or return an empty string.

    Other characters than those of names become underscores, so the text is safe in a terminal, a page and a chat.
    """
    user, _, machine = unquote(encoded).rpartition("@")
    parts = ("".join(map(_clean_character, part[:_MAX_OPERATOR_PART])) for part in (user, machine))
    return place_on_node(*parts) if user and machine else ""


def _clean_character(character: str) -> str:
    return character if character.isalnum() or character in ".-" else "_"
