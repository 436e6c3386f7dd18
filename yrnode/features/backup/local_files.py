"""The files beside the cluster file: which of them a backup has, and how a restore puts them back."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.compat.migration.revision_text import parse_revision_text
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.hosts.files import PUBLIC, SECRET, File, list_named_files
from yrnode.features.backup.archive import Backup, is_plain_path
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.revision import Revision, name_revision
from yrnode.model.text import shorten_names
from yrnode.process.paths import make_passable
from yrnode.programs.etcd.certificate_authority import CA_KEY, IGNORED_FILES
from yrnode.programs.key_sources import list_source_files
from yrnode.util.synced_files import create_directory, replace_file

CA_DIR = "ca"
MAX_FILE_BYTES = 1024**2
"""A key's script may mention any file. A larger one is not a key."""


@dataclass(frozen=True)
class LocalPlan:
    """What a restore does on this machine. `created`: the missing files. `kept`: those that differ."""

    base: Path
    created: Mapping[Path, File]
    kept: tuple[Path, ...]


def parse_revision(revision: Revision, base: Path) -> Cluster:
    """Return the revision's values, with relative paths from `base`. Raises UsageError."""
    return parse_revision_text(revision, f"{name_revision(revision.id)} of the backup", base).cluster


def read_files(cluster: Cluster, base: Path) -> dict[str, bytes]:
    """Read the CA, and the secrets and scripts in `base` that the cluster file names. Raises CommandFailed."""
    named = {_find_name(path, base) for path in (*dict(list_named_files(cluster)), *cluster.env_scripts)}
    # A script of another program mentions much of its installation.
    mentioned = {name for path in list_source_files(cluster) if "/" not in (name := _find_name(path, base))}
    authority = {_find_name(path, base) for pattern in IGNORED_FILES for path in base.glob(CA_DIR + pattern)}
    files = {}
    try:
        for name in filter(None, named | mentioned | authority):
            path = base / name
            if path.is_file() and (name in named or path.stat().st_size <= MAX_FILE_BYTES):
                files[name] = path.read_bytes()
    except OSError as e:
        raise CommandFailed(f"backup: {e.filename}: {e.strerror}; run this as a user that can read it") from None
    return files


def describe_skipped_files(cluster: Cluster, base: Path, files: Mapping[str, bytes]) -> list[str]:
    """Describe the scripts below `base`, and the files there that they mention, which `read_files` has left out."""
    paths = {Path(os.path.normpath(path)) for path in (*cluster.env_scripts, *list_source_files(cluster))}
    paths -= {Path(os.path.normpath(path)) for path, _ in list_named_files(cluster)}
    below = sorted(str(path.relative_to(base)) for path in paths if base in path.parents and os.path.isfile(path))
    skipped = [name for name in below if name not in files]
    return [f"{shorten_names(skipped)}: hidden, large or in a subdirectory, but used by env_from"] if skipped else []


def list_lacks(backup: Backup) -> list[str]:
    """List what a rebuild needs, and the backup does not have."""
    base = Path(DEFAULT_FILE).parent
    cluster = parse_revision(backup.records.current, base)
    return [*backup.manifest.gaps, *backup.manifest.outside, *_describe_lacking_files(cluster, base, backup.files)]


def _describe_lacking_files(cluster: Cluster, base: Path, files: Mapping[str, bytes]) -> Iterator[str]:
    tls = cluster.etcd.tls
    if tls and (cluster.etcd.external or not tls.directory):
        yield "the certificates of your own CA, which etcd.tls names"
    elif tls and not creates_certificates(cluster) and f"{CA_DIR}/{CA_KEY}" not in files:
        yield f"the CA, which only a backup on the machine with the directory {CA_DIR} has; a new host needs it"
    for path in dict(list_named_files(cluster)):
        if not (name := _find_name(path, base)):
            yield f"{path}, which is hidden or not beside the cluster file"
        elif name not in files:
            yield f"{name}, which was not found beside the cluster file"


def _find_name(path: Path, base: Path) -> str:
    """Return the path from the cluster file's directory, which stands for /etc/yrnode, or an empty string."""
    path = Path(os.path.normpath(path))
    for directory in (Path(os.path.normpath(base)), Path(DEFAULT_FILE).parent):
        if directory in path.parents and is_plain_path(name := str(path.relative_to(directory))):
            return name
    return ""


def plan_files(backup: Backup, file: Path) -> LocalPlan:
    """Compare the archive with the cluster file and the files beside it. Raises UsageError."""
    base = file.parent
    cluster = parse_revision(backup.records.current, base.absolute())
    modes = {_find_name(path, base.absolute()): mode for path, mode in list_named_files(cluster)}
    wanted = {
        base / name: File(content, modes.get(name, PUBLIC if name.endswith(".crt") else SECRET))
        for name, content in backup.files.items()
        if name != backup.manifest.file_name
    }
    wanted[file] = File(backup.records.current.text.encode(), SECRET)
    try:
        present = [path for path in wanted if os.path.lexists(path)]
        kept = [path for path in present if not path.is_file() or path.read_bytes() != wanted[path].content]
    except OSError as e:
        raise UsageError(f"{e.filename}: {e.strerror}; use sudo, or choose a directory with --config") from None
    created = {path: new for path, new in wanted.items() if path not in present}
    ca_dir = base / CA_DIR
    if any(ca_dir in path.parents for path in kept):
        # The files of two CAs must not be mixed.
        kept = [*(path for path in kept if ca_dir not in path.parents), ca_dir]
        created = {path: new for path, new in created.items() if ca_dir not in path.parents}
    return LocalPlan(base, created, tuple(kept))


def create_files(plan: LocalPlan) -> None:
    """Write the missing files, each as a whole. Raises CommandFailed."""
    ca_dir = plan.base / CA_DIR
    try:
        for path, new in plan.created.items():
            if os.path.lexists(path):
                raise CommandFailed(f"restore: another program has created {path}; run this command again")
            if ca_dir in path.parents:
                create_directory(ca_dir, 0o700)
            create_directory(plan.base)
            make_passable(path.parent)
            replace_file(path, new.content, new.mode)
            path.chmod(new.mode)
    except OSError as e:
        advice = "use sudo, or choose a directory with --config"
        raise CommandFailed(f"restore: {e.filename} cannot be written: {e.strerror}; {advice}") from None
