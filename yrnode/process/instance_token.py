"""The proof that yrnode started a process: variables in its environment that no other user can forge.

Every component is started with

    YRNODE_INSTANCE=prod/n0/rank/serve/0/3f2a91c4    <cluster>/<node>/<component>/<instance>, called the mark
    YRNODE_STATE_DIR=/var/lib/yrnode                 the state directory of the yrnode that started it
    YRNODE_TOKEN=7.2.9d41c0…                         <generation>.<group generation>.<HMAC of these and the mark>

and its child processes inherit them. Any user can set the first two variables. The third needs the key in the file
`ownership.key` of the state directory, which only yrnode's user can read: a component knows its own token, but cannot
compute that of another instance. Moreover, the process must belong to a user that a component runs as.

Processes that an operator starts from a component's environment have valid variables too: see `ownership`.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import re
import secrets
import threading
from pathlib import Path

from yrnode.process.paths import create_file, make_passable, read_text
from yrnode.process.process_table import InstanceMarks, ProcessInfo, ProcessTable

KEY_FILE = "ownership.key"
"""The file's name in the state directory."""
_KEY_LOCK = threading.Lock()
"""Components that start at the same time must not each create a key."""
_TOKEN = re.compile(r"([0-9]{1,11})\.([0-9]{1,11})\.[0-9a-f]{64}")


def make_token(state_dir: Path, mark: str, generation: int = 0, group_generation: int = 0) -> str:
    """Return the token of a new instance, and create the key if there is none. Raises OSError if that fails."""
    with _KEY_LOCK:
        key = read_text(state_dir / KEY_FILE).strip() or _create_key(state_dir)
    return _sign(key, mark, generation, group_generation)


def verify_token(state_dir: Path, mark: str, token: str) -> tuple[int, int] | None:
    """Return the generations of the instance and of its group, None if yrnode did not make the token."""
    return _verify(read_text(state_dir / KEY_FILE).strip(), mark, token)


def scan_marked_processes(prefix: str, state_dir: Path) -> dict[str, list[ProcessInfo]]:
    """Return the running processes with a proven mark that begins with `prefix`, by mark.

    This process is left out: it may have been started from the shell of a component.
    """
    marked: dict[str, list[ProcessInfo]] = {}
    key = read_text(state_dir / KEY_FILE).strip()
    if not key:
        # No component was ever started.
        return marked
    table = ProcessTable()
    processes = [p for p in table.processes if not p.has_exited and p.pid != os.getpid()]
    marks = table.read_marks(processes, list_component_users(state_dir))
    for process in processes:
        mark, where, token = marks.get(process.pid, InstanceMarks())
        if mark.startswith(prefix) and where == str(state_dir) and _verify(key, mark, token):
            marked.setdefault(mark, []).append(process)
    return marked


def list_component_users(state_dir: Path) -> set[int]:
    """Return the users that components have run as: each owns the directory of its component in `state_dir`."""
    users = {os.geteuid()}
    with contextlib.suppress(OSError), os.scandir(state_dir) as entries:
        users |= {os.stat(entry).st_uid for entry in entries if entry.is_dir()}
    return users


def _verify(key: str, mark: str, token: str) -> tuple[int, int] | None:
    match = _TOKEN.fullmatch(token)
    if not key or match is None:
        return None
    generations = int(match[1]), int(match[2])
    return generations if token == _sign(key, mark, *generations) else None


def _sign(key: str, mark: str, generation: int, group_generation: int) -> str:
    text = os.fsencode(f"{mark} {generation} {group_generation}")
    return f"{generation}.{group_generation}.{hmac.new(key.encode(), text, 'sha256').hexdigest()}"


def _create_key(state_dir: Path) -> str:
    make_passable(state_dir)
    key = secrets.token_hex(32)
    with open(create_file(state_dir / KEY_FILE, 0o600), "w") as f:
        f.write(f"{key}\n")
        f.flush()
        # Without this, a power cut could leave an empty file.
        os.fsync(f.fileno())
    return key
