"""The user that a component runs as: `user` in the cluster file, and the users of this host."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from pathlib import Path

from yrnode.model.spec import Account
from yrnode.process.paths import find_status

NO_ID = -1
"""The id of a user that does not exist on this host. No process can be started with it."""
CAPABILITIES: Mapping[str, int] = {
    "CAP_CHOWN": 0,
    "CAP_DAC_OVERRIDE": 1,
    "CAP_KILL": 5,
    "CAP_SETGID": 6,
    "CAP_SETUID": 7,
    "CAP_SYS_PTRACE": 19,
}
"""What yrnode needs to start, recognise and stop processes of other users. Docker's default lacks the last one."""


def list_missing_capabilities() -> list[str]:
    """Return the names of those that this process does not have. An ordinary user has none."""
    status = Path("/proc/self/status").read_text()
    effective = int(status.partition("CapEff:")[2].split(maxsplit=1)[0], 16)
    return [name for name, bit in CAPABILITIES.items() if not effective >> bit & 1]


def find_account(user: str | None) -> Account | None:
    """Return the account of `user`. None for yrnode's own user, and if no user is named."""
    if user is None:
        return None
    entry = _find_user(user)
    if entry is None:
        return Account(user, NO_ID, NO_ID)
    if entry.pw_uid == os.geteuid():
        return None
    groups = os.getgrouplist(entry.pw_name, entry.pw_gid)
    return Account(entry.pw_name, entry.pw_uid, entry.pw_gid, tuple(groups))


def find_account_or_default(user: str | None, default: str, state_dir: Path) -> Account | None:
    """Return the account of `user`, or else of `default` if it exists and yrnode can start processes as it.

    With a `state_dir` that other users cannot reach, as in a trial, the component runs as yrnode's own user.
    """
    usable = _find_user(default) is not None and not list_missing_capabilities() and not _is_private(state_dir)
    return find_account(default if user is None and usable else user)


def _is_private(path: Path) -> bool:
    try:
        return any(not parent.stat().st_mode & 0o001 for parent in path.parents if parent.exists())
    except OSError:
        return True


def build_login_variables(account: Account | None, directory: Path) -> dict[str, str]:
    """Return what a login as this user would set.

    HOME is `directory` if the user has no home directory of its own.
    """
    entry = _find_user(account.name) if account else None
    if entry is None:
        return {}
    status = find_status(entry.pw_dir, follow_symlinks=True)
    home = entry.pw_dir if status and status.st_uid == entry.pw_uid else str(directory)
    return {"HOME": home, "USER": entry.pw_name, "LOGNAME": entry.pw_name, "SHELL": entry.pw_shell or "/bin/sh"}


def _find_user(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwnam(name)
    except KeyError:
        return None
