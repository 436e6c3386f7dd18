"""Find the mounts in which a running container still has what its host has replaced since.

The command `yrnode` of a host uses this, and it extends the agent. So it runs with Python 3.7 or later.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from typing import Any

_COMPARISON_TIMEOUT_S = 20.0
_USED_PATHS_MODULE = "yrnode.deploy.hosts.used_paths"
_IDENTIFY_PATHS = """
import hashlib, json, os, sys

def identify(path):
    try:
        found = os.stat(path)
        inode = f"{found.st_dev}:{found.st_ino}"
        if os.path.isfile(path) and found.st_size < 1 << 24:
            with open(path, "rb") as file:
                return [inode, hashlib.sha256(file.read()).hexdigest()]
        return [inode] if os.path.isfile(path) or os.listdir(path) else []
    except PermissionError:
        return None
    except OSError:
        return []

print(json.dumps([identify(path) for path in sys.argv[1:]]))
"""
"""A script that prints the inode and the hash of each path.

It prints an empty list for a missing path or an empty directory, and null for a path that it may not read.
"""
_NOT_COMPARED = ("/etc/localtime", "/dev/", "/proc/", "/sys/")
"""The mounts that are never reported. System updates replace the first, and the others change by themselves."""


def describe_stale_mounts(runtime: str, container: str, python: str) -> tuple[str, bool, str]:
    """Check whether the container still sees old versions of mounted files that the host has replaced.

    Return a message with the fix (empty if nothing was observed), whether the cluster file names such a path, and the
    node's name. `python` is yrnode's interpreter in the container.
    """
    stale: dict[str, str] = {}
    node = "this node"
    used = []
    with contextlib.suppress(OSError, ValueError, LookupError, subprocess.SubprocessError):
        stale = _find_stale_mounts(runtime, container, python)
        if stale:
            node, used = _read_json_output(runtime, "exec", container, python, "-Im", _USED_PATHS_MODULE)
    if not stale:
        return "", False, node
    is_used = any(f"{path}/".startswith(f"{target}/") for path in used for target in stale)
    problem = f"the container still has the old {', '.join(sorted(stale.values()))}, which the host has replaced"
    return f"{problem}; run {runtime} restart {container} there, which also restarts its ranks", is_used, node


def _find_stale_mounts(runtime: str, container: str, python: str) -> dict[str, str]:
    """Return the mounts whose content differs from the host's, as a map from container path to host path."""
    mounts = _read_json_output(runtime, "container", "inspect", container)[0]["Mounts"]
    bound = [m for m in mounts if m["Type"] == "bind" and not f"{m['Destination']}/".startswith(_NOT_COMPARED)]
    sources = [mount["Source"] for mount in bound]
    targets = [mount["Destination"] for mount in bound]
    # Another process reads the host's files too, because a network file system may hang.
    outside = _read_json_output(sys.executable, "-ISc", _IDENTIFY_PATHS, *sources)
    inside = _read_json_output(runtime, "exec", container, python, "-ISc", _IDENTIFY_PATHS, *targets)
    # The manual advises to leave an empty directory in the place of deleted weights.
    compared = (at for at in range(len(bound)) if outside[at] and inside[at] is not None)
    return {targets[at]: sources[at] for at in compared if set(outside[at]).isdisjoint(inside[at])}


def _read_json_output(*argv: str) -> Any:
    done = subprocess.run(argv, input=b"", capture_output=True, timeout=_COMPARISON_TIMEOUT_S, check=True)
    return json.loads(done.stdout)
