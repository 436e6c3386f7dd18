"""The host checks before a restart, as nodes exchange them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class RestartQuery:
    """The serving groups that are about to restart."""

    groups: tuple[str, ...]


@dataclass(frozen=True)
class RestartCheck:
    """The result of one host. `problem`: why a start would fail. `gap`: why a problem may have been missed."""

    problem: str = ""
    gap: str = ""
