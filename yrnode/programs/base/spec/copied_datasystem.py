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

_COPY = re.compile(rf"(.*/{DSCLI}-[0-9a-f]{{12}})/bin/{DSCLI}")


@dataclass(frozen=True)
class CopiedDatasystem:
    """Its paths have no links, so that a later copy changes no file of a running process."""

    dscli: Path
    packages: Path


def find_copied_datasystem(cluster: Cluster, caller_env: Mapping[str, str]) -> CopiedDatasystem | None:
    """Return None if this host runs no worker, or that of another installation."""
    return read_copy(find_program(cluster.bin.dscli, caller_env)[0]) if cluster.datasystem.enabled else None


def read_copy(program: str | Path) -> CopiedDatasystem | None:
    """Return the copy to which a program belongs, if any."""
    match = _COPY.fullmatch(os.path.realpath(program))
    if match and (packages := next(Path(match[1]).glob("lib/python*/site-packages"), None)):
        return CopiedDatasystem(Path(match[0]), packages)
    return None
