"""Find the datasystem that `yrnode deploy` has copied: a virtual environment that has only its wheel."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.python_programs import find_versioned_name

_COPY = re.compile(rf"(.*/{DSCLI}-[0-9a-f]{{12}})/bin/{DSCLI}")


@dataclass(frozen=True)
class CopiedDatasystem:
    """The datasystem that `yrnode deploy` has copied to this host.

    Its paths have no links, so that a later copy changes no file of a running process.
    """

    dscli: Path
    packages: Path

    @property
    def home(self) -> Path:
        return self.dscli.parent.parent

    @property
    def release(self) -> str:
        """The version in the name of its wheel."""
        names = (path.stem for path in self.packages.glob("openyuanrong_datasystem-*.dist-info"))
        return next(names, "").partition("-")[2]


def find_copied_datasystem(cluster: Cluster, caller_env: Mapping[str, str]) -> CopiedDatasystem | None:
    """Return None if this host runs no worker, or that of another installation."""
    return read_copy(find_program(cluster.bin.dscli, caller_env)[0]) if cluster.datasystem.enabled else None


def read_copy(program: str | Path) -> CopiedDatasystem | None:
    """Return the copy to which a program belongs, if any."""
    match = _COPY.fullmatch(os.path.realpath(program))
    if match and (packages := next(Path(match[1]).glob("lib/python*/site-packages"), None)):
        return CopiedDatasystem(Path(match[0]), packages)
    return None


def is_copy(program: str) -> bool:
    """Whether this is the `dscli` of a `CopiedDatasystem`. It reads no file."""
    return _COPY.fullmatch(program) is not None


def choose_copy(linked: CopiedDatasystem, interpreter: str) -> CopiedDatasystem:
    """Return `linked`, unless only other copies of its release fit this Python, as for an earlier `bin.vllm`."""
    python = find_versioned_name(interpreter) if interpreter else ""
    if python in ("", linked.packages.parent.name):
        return linked
    copies = map(read_copy, linked.home.parent.glob(f"{DSCLI}-*/bin/{DSCLI}"))
    fitting = (c for c in copies if c and c.packages.parent.name == python and c.release == linked.release)
    return max(fitting, key=lambda copy: copy.home.stat().st_mtime, default=linked)
