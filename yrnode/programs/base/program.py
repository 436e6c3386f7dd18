"""The description of a program: all that the rest of yrnode knows about it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.process.exit import ProcessExit


@dataclass(frozen=True)
class UnexpectedExit:
    """What is known about an instance that has ended by itself."""

    spec: ComponentSpec
    status: ProcessExit
    was_ready: bool
    lines: list[str]
    """The end of its output."""
    pid: int | None = None
    """Of its main process."""


@dataclass(frozen=True)
class Program:
    """Each folder of `programs/` defines one in its `program.py`."""

    kind: str
    """Of its components. Also the first part of their keys under `checks` in the cluster file."""
    build_specs: Callable[[Host], list[ComponentSpec]]
    """Its components on one node."""
    explain_exit: Callable[[UnexpectedExit], Cause]
