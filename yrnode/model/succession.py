"""The replacement of a relay's instance by one that starts first, and takes over its listening socket."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.cause import Cause


@dataclass(frozen=True)
class Succession:
    """One attempt to replace the instance. It is pending until the successor serves or has a `failure`."""

    drain_s: float
    """How long the earlier instance may finish its requests."""
    revision: str = ""
    """The successor's revision, unless that is the installed one."""
    attempt: int = 0
    """The attempt of the rollout that has assigned `revision`."""
    is_pending: bool = True
    failure: Cause | None = None
