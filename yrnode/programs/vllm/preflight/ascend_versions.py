"""Check the versions of CANN and of the NPU driver (HDK), as written in the files that their installers leave.

Unverified on hardware: the places and formats of the files are those of the public documents. The minimal
versions are from documents too, so these checks only warn.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from yrnode.config.own_image import read_own_image
from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.finding import UNVERIFIED_ON_HARDWARE, Finding, PreflightContext
from yrnode.programs.base.preflight.versions import is_at_least
from yrnode.programs.vllm.preflight import npus

CANN = "CANN"
DRIVER = "driver"
MIN_CANN = "8.5.0"
MIN_DRIVER = "25.2.3"
MIN_DRIVER_REMOTE_H2D = "25.5.0"
HOME_VARIABLES = ("ASCEND_HOME_PATH", "ASCEND_TOOLKIT_HOME")
DEFAULT_HOMES = ("/usr/local/Ascend/cann", "/usr/local/Ascend/ascend-toolkit/latest")
CANN_SCRIPTS = ("/usr/local/Ascend/ascend-toolkit/set_env.sh", "/usr/local/Ascend/nnal/atb/set_env.sh")
CANN_ENVIRONMENT = "CANN's variables"
TOOLKIT_FILES = (f"{os.uname().machine}-linux/ascend_toolkit_install.info", "ascend_toolkit_install.info")
CFG_FILE = "version.cfg"
DRIVER_INFO = "/usr/local/Ascend/driver/version.info"


def check_ascend_versions(context: PreflightContext) -> list[Finding]:
    versions = read_ascend_versions(context.root, context.host.engine_env)
    npu = npus.has_npus(context)
    remote_h2d = bool(context.host.cluster.datasystem.remote_h2d)
    return [evaluate_cann(versions.get(CANN, ""), npu), evaluate_driver(versions.get(DRIVER, ""), npu, remote_h2d)]


def check_cann_environment(context: PreflightContext) -> list[Finding]:
    ranks = [spec for spec in context.specs if spec.group]
    if not ranks or not npus.has_npus(context):
        return [Finding.not_applicable(CANN_ENVIRONMENT, "no rank with NPUs")]
    variable = HOME_VARIABLES[0]
    advice = f"set env_from: [{', '.join(CANN_SCRIPTS)}]"
    if not all(rank.env.get(variable) for rank in ranks):
        needed = f"the variables of set_env.sh ({UNVERIFIED_ON_HARDWARE})"
        return [Finding.warning(CANN_ENVIRONMENT, f"the ranks get no {variable}", needed, advice)]
    if variable in context.host.caller_env and not context.host.cluster.env_scripts and not _is_in_container(context):
        message = f"{variable} is inherited from the caller; under systemd the ranks would not get it"
        return [Finding.warning(CANN_ENVIRONMENT, message, "", advice)]
    return [Finding.ok(CANN_ENVIRONMENT, f"{variable} is set")]


def _is_in_container(context: PreflightContext) -> bool:
    """Whether this check runs in the node's container.

    A container of `yrnode deploy` gives the daemon the same variables as this check.
    """
    return bool(read_own_image(context.host.caller_env))


def read_ascend_versions(root: Path, env: Mapping[str, str]) -> dict[str, str]:
    """Return the versions of CANN and of the driver, if they are known."""
    homes = list_cann_homes(root, env)
    driver = parse_driver_version(read_text(root / DRIVER_INFO.lstrip("/")))
    versions = {CANN: next(filter(None, map(_read_cann_version, homes)), ""), DRIVER: driver}
    return {name: version for name, version in versions.items() if version}


def list_cann_homes(root: Path, env: Mapping[str, str]) -> list[Path]:
    return [root / home.lstrip("/") for home in (*map(env.get, HOME_VARIABLES), *DEFAULT_HOMES) if home]


def _read_cann_version(home: Path) -> str:
    versions = (parse_toolkit_version(read_text(home / name)) for name in TOOLKIT_FILES)
    return next(filter(None, versions), "") or parse_cfg_version(read_text(home / CFG_FILE))


def parse_toolkit_version(text: str) -> str:
    """Parse ascend_toolkit_install.info: `version=8.5.0`. Each parser returns an empty string if there is none."""
    return _parse_values(text).get("version", "")


def parse_driver_version(text: str) -> str:
    """Parse the driver's version.info: `Version=25.2.3`, or `package_version=25.2.3` if there is no other."""
    values = _parse_values(text)
    return values.get("version", "") or values.get("package_version", "")


def parse_cfg_version(text: str) -> str:
    """Parse version.cfg: `toolkit_running_version=[7.8.0.2.212:8.5.0]`."""
    values = _parse_values(text)
    for name in ("toolkit_running_version", "runtime_running_version"):
        for part in values.get(name, "").strip("[]").split(","):
            if ":" in part:
                return part.rpartition(":")[2].strip("] ")
    return ""


def _parse_values(text: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.splitlines() if not line.lstrip().startswith("#"))
    return {name.strip().lower(): value.strip() for name, equals, value in pairs if equals}


def evaluate_cann(version: str, npu: bool) -> Finding:
    return _evaluate_version(CANN, version, MIN_CANN, npu, f"use an image or toolkit with CANN {MIN_CANN} or later")


def evaluate_driver(version: str, npu: bool, remote_h2d: bool) -> Finding:
    minimum = MIN_DRIVER_REMOTE_H2D if remote_h2d else MIN_DRIVER
    advice = f"install HDK {minimum} or later on the host{', or remove datasystem.remote_h2d' if remote_h2d else ''}"
    return _evaluate_version(DRIVER, version, minimum, npu, advice)


def _evaluate_version(name: str, version: str, minimum: str, npu: bool, advice: str) -> Finding:
    needed = f"{minimum} or later ({UNVERIFIED_ON_HARDWARE})"
    if not npu:
        return Finding.not_applicable(name, f"no NPU{f', version {version} is not used' if version else ''}")
    if not version:
        advice = f"mount its files into the container, or {advice}"
        return Finding.warning(name, "the version was not found", needed, advice)
    if (is_recent := is_at_least(version, minimum)) is None:
        return Finding.warning(name, f"unknown version format: {version}", needed, advice)
    return Finding.ok(name, version, needed) if is_recent else Finding.warning(name, version, needed, advice)
