"""Find files that give other users of this host too much: secrets that they can read, or root's permissions."""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.file_permissions import find_writers
from yrnode.model.redaction import Redactor
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.known_secrets import find_secret_key

NAME = "secrets"
MAX_SCRIPT_BYTES = 1024**2


def check_secret_files(file: str, cluster: Cluster) -> list[Finding]:
    """Warn of each secret that other users can read, and of the files that they can change although root uses them.

    `file`: the cluster file.
    """
    found = []
    for path, content in _list_secrets(Path(file), cluster):
        if _is_readable_by_all(path):
            message = f"every user of this host can read {path}, which contains {content}"
            found.append(
                Finding.warning(
                    NAME, message, "readable by yrnode's user alone", f"run: chmod o-r {shlex.quote(str(path))}"
                )
            )
    programs = (find_program(argv, os.environ)[0] for _, argv in cluster.bin if argv)
    used_by_root = [Path(file), *cluster.env_scripts, *(Path(path) for path in programs if os.path.isabs(path))]
    if writers := dict.fromkeys(line for path in used_by_root for line in find_writers(path)):
        message = f"other users can act as root by changing files: {', '.join(writers)}"
        advice = "run: chown -h root FILE or chmod go-w FILE, unless you trust these users"
        found.append(Finding.warning("files of others", message, "", advice))
    return found


def _list_secrets(file: Path, cluster: Cluster) -> Iterator[tuple[Path, str]]:
    data = cluster.model_dump(mode="json")
    etcd = cluster.etcd
    # `auth` has only the path of the password's file.
    if key := find_secret_key({**data, "etcd": {**data["etcd"], "auth": None}}):
        yield file, f"a secret in {key}"
    for script in cluster.env_scripts:
        if number := _find_secret_line(script):
            yield script, f"a secret in line {number}"
    for name, receiver in cluster.notify.receivers.items() if cluster.notify else ():
        yield from ((path, f"a secret of the receiver {name}") for path in receiver.files)
    if etcd.auth is not None:
        yield etcd.auth.password_file, "etcd's password"
    if etcd.tls is not None and etcd.tls.key is not None:
        yield etcd.tls.key, "the key of a certificate"
    if cluster.router is not None and cluster.router.tls is not None:
        yield cluster.router.tls.key, "the key of a certificate"


def _find_secret_line(script: Path) -> int:
    """Return the number of the first one, or 0."""
    try:
        with script.open(errors="replace") as f:
            text = f.read(MAX_SCRIPT_BYTES)
    except OSError:
        return 0
    lines = zip(text.splitlines(), Redactor()(text).splitlines(), strict=False)
    return next((number for number, (line, redacted) in enumerate(lines, 1) if line != redacted), 0)


def _is_readable_by_all(path: Path) -> bool:
    """Whether every user can enter the directories above the file, and read it."""
    try:
        path = path.resolve()
        can_enter = all(parent.stat().st_mode & stat.S_IXOTH for parent in path.parents)
        return can_enter and bool(path.stat().st_mode & stat.S_IROTH)
    except OSError:
        return False
