"""Agent functions that read what a container cannot see: the host's paths and NPU tools. They run with Python 3.7."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

_MAX_LINKS = 8


def describe_paths(*paths: str) -> dict[str, dict[str, object]]:
    """Describe what the host has at each path, with the fields of `HostPath`."""
    homes = {os.path.realpath(user.pw_dir) for user in pwd.getpwall()}
    in_homes = tuple(f"{home}/" for home in homes - {"/"})
    described: dict[str, dict[str, object]] = {}
    for path in paths:
        parents = [] if os.path.isdir(path) else _list_link_parents(path)
        are_plain = not any(f"{each}/".startswith(in_homes) or _has_subdirectories(each) for each in parents)
        described[path] = {
            "exists": os.path.exists(path),
            "is_link": os.path.islink(path),
            "is_directory": os.path.isdir(path),
            "is_model": any(os.path.exists(os.path.join(path, name)) for name in ("config.json", "snapshots")),
            "is_home": os.path.realpath(path) in homes,
            "parents": parents if are_plain else [],
        }
    return described


def _list_link_parents(path: str) -> list[str]:
    """Follow a chain of symlinks, and return the directory of each link and of the file at its end.

    The result is empty if one of those directories is itself reached through a link.
    """
    parents = []
    for _ in range(_MAX_LINKS):
        parent = os.path.dirname(path)
        if parent != os.path.realpath(parent):
            break
        parents.append(parent)
        if not os.path.islink(path):
            return parents
        path = os.path.normpath(os.path.join(parent, os.readlink(path)))
    return []


def _has_subdirectories(directory: str) -> bool:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        return any(entry.is_dir() and entry.name != "__pycache__" for entry in entries)
    return False


def run_tools(
    commands: list[list[str]], further: dict[str, str], timeout_s: float
) -> list[tuple[int | None, str, str] | None]:
    """Run the commands in parallel. `further` has the directories to append to variables such as PATH.

    Return the exit code, stdout and stderr of each, or None without that program. After a timeout, the code is None.
    """
    env = dict(os.environ)
    for name, directories in further.items():
        env[name] = f"{env.get(name, '')}:{directories}".lstrip(":")

    def run_tool(argv: list[str]) -> tuple[int | None, str, str] | None:
        if not shutil.which(argv[0], path=env["PATH"]):
            return None
        pipe = subprocess.PIPE
        try:
            process = subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe)
            out, err = process.communicate(timeout=timeout_s)
        except OSError as e:
            return 1, "", str(e)
        except subprocess.TimeoutExpired:
            # It may hang in the driver, so its end is not awaited.
            process.kill()
            return None, "", ""
        return process.returncode, out.decode(errors="replace"), err.decode(errors="replace")

    with ThreadPoolExecutor(len(commands) or 1) as pool:
        return list(pool.map(run_tool, commands))
