"""Give a rank its own copy of `yrnode/relay/rank/`, so that neither vLLM's environment nor an upgrade matters."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from signal import SIGKILL
from typing import Any

from yrnode.model.cause import MAX_DETAIL_LENGTH, Cause, Reason
from yrnode.model.limits import DAY_S
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import create_file, find_status, open_regular
from yrnode.process.user_rights import use_rights_of
from yrnode.relay.rank import marks, switch

PACKAGE = "yrnode_resumption"
PROVING_FILE = "resumption.proving"
"""Exists from the beginning of a proof until the server has survived it."""
DIED = "a server has died in it"
_MAX_FILE_BYTES = 1 << 16
_FOLDER = "python"
_ENDED_BY_ITSELF = (Reason.EXITED, Reason.START_FAILED, Reason.ENGINE_FAULT)


def add_resumption(spec: ComponentSpec, model: str, args: Mapping[str, Any]) -> ComponentSpec:
    path = os.pathsep.join(filter(None, (spec.env.get("PYTHONPATH"), str(spec.working_dir / _FOLDER))))
    settings = {"group": spec.group or "", "model": model, "revision": str(args.get("revision", ""))}
    return replace(spec, env={**spec.env, "PYTHONPATH": path}, resumption=settings)


def prepare_resumption(spec: ComponentSpec, fault: Cause | None) -> tuple[str, ...]:
    """Write the files for a start, and return its further arguments. `fault`: of the previous instance."""
    if not spec.resumption:
        return ()
    directory = spec.working_dir
    is_off = _stays_off(directory, fault)
    for api in marks.APIS:
        (directory / switch.name_off_file(api)).unlink(missing_ok=True)
    sources = Path(switch.__file__).parent.glob("*.py")
    files = {f"{PACKAGE}/{s.name}": s.read_text("utf-8").replace("yrnode.relay.rank", PACKAGE) for s in sources}
    plugin = "" if is_off else f"[vllm.general_plugins]\n{PACKAGE} = {PACKAGE}.grammar:register\n"
    files[f"{PACKAGE}-1.dist-info/METADATA"] = f"Metadata-Version: 2.1\nName: {PACKAGE}\nVersion: 1\n"
    files[f"{PACKAGE}-1.dist-info/entry_points.txt"] = plugin
    write_marker(directory / switch.SETTINGS_FILE, json.dumps(spec.resumption))
    with use_rights_of(spec.account):
        for name, text in files.items():
            (directory / _FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
            # A standby is discarded if a file that it has imported is replaced.
            if is_off or _read_file(directory / _FOLDER / name) != text:
                write_marker(directory / _FOLDER / name, text)
    return () if is_off else ("--middleware", f"{PACKAGE}.middleware.Resumption")


def _stays_off(directory: Path, fault: Cause | None) -> bool:
    """After a death it stays off for the starts of a day. Every other failure is tested again."""
    off = directory / switch.OFF_FILE
    has_died = fault and fault.reason in _ENDED_BY_ITSELF and fault.signal != SIGKILL
    if fault and (PACKAGE in fault.detail or (has_died and find_status(directory / PROVING_FILE))):
        write_marker(off, DIED)
    (directory / PROVING_FILE).unlink(missing_ok=True)
    status = find_status(off)
    if status and read_off_reason(directory) == DIED and time.time() - status.st_mtime < DAY_S:
        return True
    off.unlink(missing_ok=True)
    return False


def write_marker(path: Path, text: str = "") -> None:
    with open(create_file(path, 0o644), "w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(text)


def read_off_reason(directory: Path) -> str:
    text = _read_file(directory / switch.OFF_FILE)
    return "" if text is None else text[:MAX_DETAIL_LENGTH] or "it is switched off"


def _read_file(path: Path) -> str | None:
    """The rank's user may have put anything there."""
    with contextlib.suppress(OSError), open_regular(path) as file:
        return file.read(_MAX_FILE_BYTES).decode(errors="replace")
    return None
