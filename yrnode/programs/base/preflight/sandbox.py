"""Runs a program without capabilities and NPUs. This script must not import yrnode.

Usage: `sandbox.py SETTINGS`, the descriptor of a JSON file with `argv`, `env`, `uid`, `groups` (the primary one
first), `npus`, `low_priority` and `timeout_s`. If the kernel has Landlock, the program can open only harmless
devices, and can write only in the current directory. Otherwise the permissions of `npus` must exclude it, or it is
not started.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import struct
import sys
from pathlib import Path
from typing import Any

NICENESS = 10
UNPRIVILEGED_ID = 65534
HARMLESS_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom", "/dev/shm")  # noqa: S108

_LIBC = ctypes.CDLL(None, use_errno=True)
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION = 0x20080522
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_PATH_RULE = 1
_WRITE_FILE = 0x2
_READ_FILE = 0x4
_CREATE_AND_REMOVE = 0x1FF0


def _call_libc(name: str, *arguments: int | bytes) -> int:
    result: int = getattr(_LIBC, name)(*(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), name)
    return result


def restrict_files() -> bool:
    """Apply the Landlock rules. Return False if Landlock is not available."""
    all_rights = _READ_FILE | _WRITE_FILE | _CREATE_AND_REMOVE
    try:
        ruleset = _call_libc("syscall", _CREATE_RULESET, struct.pack("Q", all_rights), 8, 0)
    except OSError:
        return False
    rules = {entry.path: _READ_FILE for entry in os.scandir("/") if entry.name != "dev" and not entry.is_symlink()}
    rules |= {path: all_rights if os.path.isdir(path) else _READ_FILE | _WRITE_FILE for path in HARMLESS_DEVICES}
    for path, rights in {**rules, ".": all_rights}.items():
        # A path without a rule stays forbidden. The descriptors are closed by exec.
        with contextlib.suppress(OSError):
            _call_libc(
                "syscall", _ADD_RULE, ruleset, _PATH_RULE, struct.pack("=Qi", rights, os.open(path, os.O_PATH)), 0
            )
    _call_libc("syscall", _RESTRICT_SELF, ruleset, 0)
    return True


def switch_user(uid: int, groups: list[int], npus: list[Path]) -> None:
    """Become the user, without the groups of the NPUs. Their owner is replaced by an unprivileged user."""
    files = [npu.stat() for npu in npus]
    uid = UNPRIVILEGED_ID if any(file.st_uid == uid for file in files) else uid
    groups = [group for group in groups if all(file.st_gid != group for file in files)] or [UNPRIVILEGED_ID]
    os.chown(".", uid, -1)
    if set(groups) != {os.getegid(), *os.getgroups()}:
        # Root in a container may lack the capability, even if nothing changes.
        os.setgroups(groups)
    os.setgid(groups[0])
    os.setuid(uid)


def run_program(settings: dict[str, Any]) -> None:
    os.nice(NICENESS if settings["low_priority"] else 0)
    # Ends the program even if yrnode is killed meanwhile.
    signal.setitimer(signal.ITIMER_REAL, settings["timeout_s"])
    # Otherwise exec would return the capabilities to root.
    _call_libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    visible_npus = [] if restrict_files() else [Path(npu) for npu in settings["npus"]]
    if os.geteuid() == 0:
        switch_user(settings["uid"], settings["groups"], visible_npus)
    _call_libc("capset", struct.pack("Ii", _CAPABILITY_VERSION, 0), bytes(24))
    for npu in visible_npus:
        if os.access(npu, os.R_OK) or os.access(npu, os.W_OK):
            problem = f"user {os.geteuid()} can open {npu}, and the kernel has no Landlock to prevent it"
            sys.exit(f"{problem}, so this check is skipped with --trial, or if an NPU may be in use")
    os.execve(settings["argv"][0], settings["argv"], settings["env"])  # noqa: S606


if __name__ == "__main__":
    with open(int(sys.argv[1])) as settings_file:
        loaded = json.load(settings_file)
    try:
        run_program(loaded)
    except OSError as e:
        sys.exit(str(e))
