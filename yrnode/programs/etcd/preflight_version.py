"""Check that the version of etcd does not lose data."""

from __future__ import annotations

import platform
import re

from yrnode.config.layout import list_etcd_nodes
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import Executable, Finding, PreflightContext
from yrnode.programs.base.preflight.program_versions import check_version, create_unknown
from yrnode.programs.base.preflight.versions import is_at_least, parse_version

NAME = "etcd version"
# If they are killed under load, some members can lose committed transactions (etcd-io/etcd #13766).
FIRST_LOSSY = "3.5.0"
LAST_LOSSY = "3.5.2"
VERSION_LINE = re.compile(r"etcd Version:\s*(\S+)")


def build_platform_variables() -> dict[str, str]:
    """Return the variables that etcd 3.4 requires on this platform. Later versions ignore them."""
    return {"ETCD_UNSUPPORTED_ARCH": "arm64"} if platform.machine() == "aarch64" else {}


def check_etcd_version(context: PreflightContext) -> list[Finding]:
    members = len(list_etcd_nodes(context.host.cluster))
    executables = [Executable("bin.etcd", spec.program, spec.env) for spec in context.select_specs("etcd")]
    return check_version(NAME, executables, lambda result: [evaluate_etcd_version(result, members)])


def can_lose_data(version: str) -> bool:
    return bool(is_at_least(version, FIRST_LOSSY) and is_at_least(LAST_LOSSY, version))


def evaluate_etcd_version(result: CommandResult, members: int) -> Finding:
    match = VERSION_LINE.search(result.output)
    version = match[1] if match else ""
    if parse_version(version) is None:
        return create_unknown(NAME, "etcd", result)
    needed = f"any but {FIRST_LOSSY} to {LAST_LOSSY}"
    if can_lose_data(version):
        message = f"{version}, which can lose committed data"
        advice = "install a later etcd 3.5, or set bin.etcd to one"
        return (Finding.blocker if members > 1 else Finding.warning)(NAME, message, needed, advice)
    return Finding.ok(NAME, version, needed)
