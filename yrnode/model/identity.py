"""Which daemon this is, and which user has sent a request to it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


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
    yrnode stop worker)".
    """

    user: str
    identity: str
