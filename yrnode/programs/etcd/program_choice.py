"""Choose among the programs named etcd that a host has, by their versions and by the member's data."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.layout import NodeDirectories, list_etcd_nodes
from yrnode.config.programs import list_programs
from yrnode.model.cause import Cause, Reason
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.message import Message
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.preflight.finding import Executable, Severity
from yrnode.programs.base.preflight.versions import parse_version
from yrnode.programs.base.spec.environment import filter_environment, find_program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.etcd.etcd_data_dir import load_membership
from yrnode.programs.etcd.etcd_database import DATABASE, read_data_version
from yrnode.programs.etcd.preflight_upgrade import can_open_data, evaluate_etcd_upgrade
from yrnode.programs.etcd.preflight_version import VERSION_LINE, build_platform_variables, can_lose_data

VERSION_TIMEOUT_S = 15.0
"""Generous, because a program that is only slow after a boot must not lose its place to a worse one."""
_known_versions: dict[tuple[str, int, int], str] = {}
"""etcd's versions, by the path of a program, its inode and the time of its last change."""


class Drawbacks(NamedTuple):
    """What speaks against a program, the worst first."""

    cannot_open_data: bool = False
    has_no_version: bool = False
    returns_to_lossy_version: bool = False
    is_unsupported_upgrade: bool = False
    can_lose_data: bool = False


def list_executables(host: Host) -> list[Executable]:
    is_member = host.node in list_etcd_nodes(host.cluster)
    return [Executable("bin.etcd", find_etcd(host), host.caller_env)] if is_member else []


def list_choices(host: Host) -> tuple[str, ...]:
    """List the etcd programs among which a start chooses.

    There are none if `bin.etcd` names another program or a path.
    """
    return tuple(list_programs("etcd", host.caller_env.get("PATH"))) if host.cluster.bin.etcd[0] == "etcd" else ()


def find_etcd(host: Host) -> tuple[str, ...]:
    """Return `bin.etcd` with the path of the program that would start now."""
    argv = host.cluster.bin.etcd
    choices = list_choices(host)
    if len(choices) > 1:
        return (choose_program(choices, host.caller_env, host.directories), *argv[1:])
    return find_program(argv, host.caller_env)


def choose_program(
    choices: Sequence[str], env: Mapping[str, str], directories: NodeDirectories, cluster_version: str = ""
) -> str:
    """Return the first one with the least drawbacks. `cluster_version`: of the cluster that the member joins."""
    saved = load_membership(directories.state_dir)
    last_version = saved.etcd_version if saved else ""
    data_version = cluster_version
    if os.path.exists(directories.etcd_data_dir / DATABASE):
        # A restored snapshot may have no version.
        data_version = read_data_version(directories.etcd_data_dir) or last_version
    found = {}
    for program in choices:
        found[program] = find_drawbacks(_read_program_version(program, env), data_version, last_version)
        if not any(found[program]):
            break
    return min(found, key=found.__getitem__)


def check_data(program: str, env: Mapping[str, str], data_dir: Path) -> Cause | None:
    """Return a cause if the program is known not to support the data, which it then must not touch."""
    data_version = read_data_version(data_dir)
    if not data_version or can_open_data(version := _read_program_version(program, env), data_version):
        return None
    minor = data_version.removesuffix(".0")
    message = Message(
        "has data of etcd {}, which {} ({}) cannot open",
        "的数据来自 etcd {}，{}（{}）无法打开",
        minor,
        program,
        version,
    )
    advice = Message(
        "set bin.etcd to the latest etcd {}, or install it at that path and run: yrnode restart etcd",
        "请将 bin.etcd 设为最新的 etcd {}，或将其安装到该路径后执行：yrnode restart etcd",
        minor,
    )
    return Cause(Reason.CONFIGURATION, message, advice, ETCD_COMPONENT)


def find_drawbacks(version: str, data_version: str, last_version: str) -> Drawbacks:
    """Find the drawbacks of starting this version of etcd.

    `last_version`: with which the member was last ready. Each version is empty if it is not known.
    """
    if parse_version(version) is None:
        return Drawbacks(has_no_version=True)
    is_lossy = can_lose_data(version)
    if not data_version:
        return Drawbacks(can_lose_data=is_lossy)
    findings = evaluate_etcd_upgrade(last_version or data_version, data_version, version)
    return Drawbacks(
        cannot_open_data=not can_open_data(version, data_version),
        returns_to_lossy_version=is_lossy and bool(last_version) and not can_lose_data(last_version),
        is_unsupported_upgrade=any(finding.severity is Severity.BLOCKER for finding in findings),
        can_lose_data=is_lossy,
    )


def _read_program_version(program: str, env: Mapping[str, str]) -> str:
    """Return the result of `query_version`, which is kept until the file changes."""
    try:
        status = os.stat(program)
    except OSError:
        return ""
    key = program, status.st_ino, status.st_ctime_ns
    if key not in _known_versions and (version := query_version([program], env)):
        _known_versions[key] = version
    return _known_versions.get(key, "")


def query_version(command: Sequence[str], env: Mapping[str, str]) -> str:
    """Return the version of the etcd that the command starts, or an empty string if it reports none.

    Root does not run a program that every user can change.
    """
    if find_world_writable_files(Path(command[0])):
        return ""
    variables = {**filter_environment(env), **build_platform_variables(), "PYTHONDONTWRITEBYTECODE": "1"}
    found = VERSION_LINE.search(run_command([*command, "--version"], variables, VERSION_TIMEOUT_S).output)
    return found[1] if found else ""
