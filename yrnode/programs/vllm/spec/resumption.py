"""Put `yrnode/injected/middleware/` into a rank, and keep resumption off after it has ended a server.

Every rank loads the package as a plug-in, which guards its transfers. Behind a relay, it is also a middleware.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from signal import SIGKILL
from typing import Any

from yrnode.injected import middleware
from yrnode.injected.middleware import marks, switch
from yrnode.model.cause import MAX_DETAIL_LENGTH, Cause, Reason
from yrnode.model.limits import DAY_S
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import find_status
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.vllm.spec import rust_frontend
from yrnode.programs.vllm.spec.rank_packages import (
    build_package_files,
    read_rank_file,
    write_package_files,
    write_rank_file,
)

PACKAGE = "yrnode_resumption"
PROVING_FILE = "resumption.proving"
"""Exists from the beginning of a proof until the server has survived it."""
DIED_FILE = "resumption.died"
"""Has a line with the text of that file for each start in a row whose server has not survived."""
HANDOFF_PROVING_FILE = "handoff.proving"
"""The same for the proof of the handoff. It has the hash of the rank's command."""
HANDOFF_DIED_FILE = "handoff.died"
MAX_DEATHS = 2
"""A single one may have another cause, such as a killed engine or the end of another rank of the group."""
DIED = "a server has died in it"
_ENDED_BY_ITSELF = (Reason.EXITED, Reason.START_FAILED, Reason.ENGINE_FAULT)


def add_resumption(spec: ComponentSpec, model: str, args: Mapping[str, Any], run_dir: Path) -> ComponentSpec:
    settings = {
        "group": spec.group or "",
        "model": model,
        "revision": str(args.get("revision", "")),
        "run_dir": str(run_dir),
    }
    return replace(spec, env=rust_frontend.turn_off(spec.env), resumption=settings)


def get_package_dir(spec: ComponentSpec) -> Path:
    return spec.working_dir / "python"


def write_package(spec: ComponentSpec, *, replaces_all: bool = False) -> None:
    files = build_package_files(middleware, PACKAGE)
    with use_rights_of(spec.account):
        write_package_files(get_package_dir(spec), files, replaces_all=replaces_all)


def choose_middleware_arguments(spec: ComponentSpec) -> tuple[str, ...]:
    return ("--middleware", f"{PACKAGE}.middleware.Resumption") if spec.resumption else ()


def prepare_resumption(spec: ComponentSpec, fault: Cause | None) -> tuple[str, ...]:
    """Configure the middleware for a start, and return its arguments. `fault`: of the previous instance."""
    directory = spec.working_dir
    for name in (switch.SETTINGS_FILE, switch.KEY_CACHES_FILE):
        (directory / name).unlink(missing_ok=True)
    if not spec.resumption:
        return ()
    # The handoff needs the middleware even then. The off file still keeps it from resuming streams.
    is_left_out = _stays_off(directory, fault) and not spec.hands_off
    _count_deaths(directory / HANDOFF_PROVING_FILE, directory / HANDOFF_DIED_FILE, fault)
    for api in marks.APIS:
        (directory / switch.name_off_file(api)).unlink(missing_ok=True)
    if is_left_out:
        # This discards a standby, which has loaded the plug-in while resumption was on.
        write_package(spec, replaces_all=True)
        return ()
    write_rank_file(directory / switch.SETTINGS_FILE, json.dumps(spec.resumption))
    return choose_middleware_arguments(spec)


def _has_died(fault: Cause | None) -> bool:
    return fault is not None and fault.reason in _ENDED_BY_ITSELF and fault.signal != SIGKILL


def _count_deaths(proving: Path, died: Path, fault: Cause | None) -> int:
    """Record whether the previous server has died during a proof, and return how many in a row have."""
    text = read_rank_file(proving)
    proving.unlink(missing_ok=True)
    if text is None or (fault and not _has_died(fault)):
        died.unlink(missing_ok=True)
        return 0
    # The count outlasts a proof that ended with another rank's fault, or the ranks could take turns for ever.
    lines = read_rank_file(died) or b""
    if fault:
        lines += text + b"\n"
        write_rank_file(died, lines.decode(errors="replace"))
    return lines.count(b"\n")


def _stays_off(directory: Path, fault: Cause | None) -> bool:
    """Whether resumption stays off, as it does for the starts of a day after it has ended a server.

    Every other failure is tested again.
    """
    off = directory / switch.OFF_FILE
    deaths = _count_deaths(directory / PROVING_FILE, directory / DIED_FILE, fault)
    if deaths >= MAX_DEATHS or (fault and PACKAGE in fault.detail):
        write_rank_file(off, DIED)
    status = find_status(off)
    if status and read_off_reason(directory) == DIED and time.time() - status.st_mtime < DAY_S:
        return True
    off.unlink(missing_ok=True)
    return False


def read_off_reason(directory: Path) -> str:
    reason = read_rank_file(directory / switch.OFF_FILE)
    return "" if reason is None else reason.decode(errors="replace")[:MAX_DETAIL_LENGTH] or "it is switched off"
