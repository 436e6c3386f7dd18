"""Find the Python of this host's ranks, and the datasystems that it has already."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.config.deploy import DSCLI
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.layout import get_node_directories
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.deploy.on_host.environment import find_daemon_process, read_environment
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.spec.copied_datasystem import CopiedDatasystem, read_copy
from yrnode.programs.base.spec.datasystem_release import read_release
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.python_programs import find_interpreter
from yrnode.programs.specs import create_host, list_present_scripts

TIMEOUT_S = 60.0
_DESCRIBE_PYTHON = """
import json, os, site, sys
paths = [*sys.path, site.getusersitepackages(), *os.environ.get("PYTHONPATH", "").split(":")]
print(json.dumps({
    "path": os.path.realpath(sys.executable),
    "version": "%d.%d" % sys.version_info[:2],
    "glibc": int(os.confstr("CS_GNU_LIBC_VERSION").split(".")[1]),
    "has_sdk": any(os.path.isfile(f"{directory}/yr/datasystem/__init__.py") for directory in paths),
}))
"""
"""A script that prints the fields of `RankPython`.

Root runs it in isolated mode, so it has to add a rank's user directory and PYTHONPATH to its search itself.
"""


@dataclass(frozen=True)
class DatasystemRequest:
    text: str
    node: str
    is_in_image: bool


@dataclass(frozen=True)
class RankPython:
    """The Python interpreter of the ranks. `glibc` is the minor version of its C library, such as 35."""

    path: str
    version: str
    glibc: int
    has_sdk: bool


@dataclass(frozen=True)
class FoundDscli:
    """One datasystem on a host. `release` is empty if it is not known."""

    path: Path
    release: str
    is_usable: bool = True
    """False for a copy that was made for another Python than that of the ranks."""


@dataclass(frozen=True)
class FoundDatasystems:
    own: FoundDscli | None
    """The `dscli` that the host or the image has, unless it is a deployment's copy."""
    python: RankPython | None
    problem: str = ""
    """Why the ranks' Python is not known."""
    copies: dict[str, FoundDscli] = field(default_factory=dict)
    """The copies of earlier deployments, by the names of their links."""
    is_searched: bool = True
    """False if `bin.dscli` has a path or another command, whose place no copy takes."""
    has_daemon: bool = False
    beside_daemon: FoundDscli | None = None
    """The `dscli` in the environment of a daemon that was installed by hand. The next daemon does not find it."""

    @property
    def default_release(self) -> str | None:
        """The release that a revision without `datasystem.version` runs. None if there is no datasystem."""
        searched = (self.beside_daemon, self.copies.get(DSCLI)) if self.is_searched else ()
        return next((found.release for found in (*searched, self.own) if found), None)


def find_datasystems(request: DatasystemRequest) -> FoundDatasystems:
    cluster = parse_for_host(request.text)
    daemon = find_daemon_process(get_node_directories(cluster, request.node).state_dir, may_be_hidden=True)
    env = read_environment(daemon, request.is_in_image)
    python, problem = None, ""
    try:
        # The script with the API key is not copied yet. The checks report any other that is missing.
        python = _describe_python(create_host(cluster, request.node, env, list_present_scripts(cluster)))
    except UsageError as e:
        problem = e.lines[0]
    dscli = cluster.bin.dscli
    links = {link.name: read_copy(link) for link in PROGRAMS_DIR.glob(f"{DSCLI}*")}
    return FoundDatasystems(
        _find_own(dscli, env.get("PATH", os.defpath), env),
        python,
        problem,
        copies={name: _describe_copy(copy, python) for name, copy in links.items() if copy},
        is_searched=dscli[0] == DSCLI,
        has_daemon=daemon is not None,
        beside_daemon=_find_own((DSCLI,), os.path.dirname(daemon.cmdline()[0]), env) if daemon else None,
    )


def _find_own(dscli: tuple[str, ...], search: str, env: Mapping[str, str]) -> FoundDscli | None:
    program = shutil.which(dscli[0], path=search)
    if program is None or (dscli[0] == DSCLI and read_copy(program)):
        return None
    return FoundDscli(Path(program), read_release((program, *dscli[1:]), env))


def _describe_python(host: Host) -> RankPython:
    vllm = find_program(host.cluster.bin.vllm, host.engine_env)
    # A node without vLLM still runs a worker.
    python = find_interpreter(vllm, host.engine_env) if shutil.which(vllm[0]) else sys.executable
    if not python:
        raise UsageError("the Python of bin.vllm is not known")
    if problems := find_world_writable_files(Path(vllm[0]), Path(python)):
        raise UsageError(*problems)
    result = run_command([python, "-I", "-B", "-c", _DESCRIBE_PYTHON], host.engine_env, TIMEOUT_S)
    try:
        return RankPython(**json.loads(result.output.splitlines()[-1]))
    except (IndexError, ValueError):
        raise UsageError(f"the Python of bin.vllm fails: {result.describe_failure()}") from None


def _describe_copy(copy: CopiedDatasystem, python: RankPython | None) -> FoundDscli:
    fits = python is not None and copy.packages.parent.name == f"python{python.version}"
    return FoundDscli(copy.dscli, copy.release, is_usable=fits and copy.dscli.with_name("python").exists())
