"""Find out which users can change a file that yrnode uses as root: the cluster file, scripts and programs.

Only a file that every user can write is rejected. Groups, other owners and open directories are often intended.
"""

from __future__ import annotations

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def find_world_writable_files(*files: Path) -> list[str]:
    """Return a line with the fix for each regular file that every user can write. Empty if yrnode is not root."""
    return [
        f"every user can write {f}, and root acts on it; run: chmod o-w {shlex.quote(str(f))}"
        for f in files
        if _is_world_writable(f)
    ]


def find_writers(file: Path) -> list[str]:
    """List the users and groups that can change or replace the file, each with the first path that allows it."""
    if os.geteuid() != 0:
        return []
    found: dict[str, Path] = {}
    for part in _list_path_parts(file):
        with suppress(OSError):
            if not _is_read_only(part):
                found = {text: part for text in _describe_writers(part.lstat())} | found
    return [text.format(part) for text, part in found.items()]


def _is_world_writable(file: Path) -> bool:
    with suppress(OSError):
        mode = file.stat().st_mode
        return os.geteuid() == 0 and stat.S_ISREG(mode) and bool(mode & stat.S_IWOTH) and not _is_read_only(file)
    return False


def _is_read_only(path: Path) -> bool:
    """Whether the path is on a read-only file system.

    A read-only file system protects its files, for example a ConfigMap, whose directory has mode 0777.
    """
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _list_path_parts(file: Path) -> Iterator[Path]:
    """List the file, and all links and directories that lead to it."""
    pending = [Path(os.path.abspath(file))]
    seen = set[Path]()
    while pending:
        path = pending.pop()
        for part in (path, *path.parents):
            if part not in seen:
                seen.add(part)
                yield part
                if part.is_symlink():
                    pending.append(Path(os.path.abspath(part.parent / os.readlink(part))))


def _describe_writers(status: os.stat_result) -> Iterator[str]:
    mode = status.st_mode
    owner = find_user_name(status.st_uid) or str(status.st_uid)
    sticky = stat.S_ISDIR(mode) and mode & stat.S_ISVTX
    if not (stat.S_ISLNK(mode) or sticky):
        if mode & stat.S_IWOTH:
            yield "every user can write {}"
        elif mode & stat.S_IWGRP and _members(status.st_gid) - {"root", owner}:
            yield f"group {status.st_gid} can write {{}}"
    if status.st_uid != 0:
        yield f"{{}} belongs to user {owner}"


def find_user_name(uid: int) -> str:
    """Return the user's name, or an empty string if there is none."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return ""


def _members(gid: int) -> set[str]:
    named = {user.pw_name for user in pwd.getpwall() if user.pw_gid == gid}
    with suppress(KeyError):
        named.update(grp.getgrgid(gid).gr_mem)
    return named
