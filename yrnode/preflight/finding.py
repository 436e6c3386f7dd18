"""The result of one check of the host, and what the checks have to work with."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from yrnode.host.host import Host
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import read_text

UNVERIFIED_ON_HARDWARE = "unverified on hardware"
"""Marks what was written from public documents and has not been tested on a real NPU."""


class Severity(str, Enum):
    """With a blocker, `yrnode check` exits with code 1. Not applicable: there is nothing to check on this host."""

    BLOCKER = "blocker"
    WARNING = "warning"
    OK = "good"
    NOT_APPLICABLE = "not here"


@dataclass(frozen=True)
class Finding:
    """`message`: what was found. `needed`: what is needed instead, and why. `advice`: the command or value that
    helps, unless the message already ends with it.

    `blocks_start`: `yrnode run` refuses to start, because the start would certainly fail. Other blockers may be
    wrong, or only reduce cache hits, so only `yrnode check` fails. `command`: for a shell, the command with which
    the advice ends, if it is complete and safe to repeat.
    """

    name: str
    severity: Severity
    message: str
    needed: str = ""
    advice: str = ""
    blocks_start: bool = False
    command: str = ""

    @classmethod
    def ok(cls, name: str, message: str, needed: str = "") -> Finding:
        return cls(name, Severity.OK, message, needed)

    @classmethod
    def not_applicable(cls, name: str, reason: str) -> Finding:
        return cls(name, Severity.NOT_APPLICABLE, reason)

    @classmethod
    def warning(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.WARNING, message, needed, advice)

    @classmethod
    def blocker(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.BLOCKER, message, needed, advice)

    @classmethod
    def start_blocker(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.BLOCKER, message, needed, advice, blocks_start=True)

    @property
    def line(self) -> str:
        message = f"{self.name}: {self.message} (needed: {self.needed})" if self.needed else self.message
        return f"{message}; {self.advice}" if self.advice else message


@dataclass(frozen=True)
class PreflightContext:
    """The node that is checked. `node_running`: some of its components run, and may use its ports and memory. `root`:
    where /proc and /usr are found."""

    host: Host
    specs: Sequence[ComponentSpec]
    node_running: bool = False
    root: Path = Path("/")

    def read_host_file(self, path: str) -> str:
        """The text of a small file, or an empty string if it cannot be read."""
        return read_text(self.root / path.lstrip("/"))
