"""`yrnode backup`: writes one private archive from which the cluster can be rebuilt."""

from __future__ import annotations

import argparse
import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from yrnode import __version__
from yrnode.cli.client import DaemonClient, DaemonLocation, DaemonUnreachable, locate_daemon
from yrnode.cli.command_place import find_cluster_elsewhere, is_node_in_container
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.forwarding import explain_failure
from yrnode.cli.table import format_bytes, print_result
from yrnode.compat.migration.format_mark import reject_later_format
from yrnode.config.load import ClusterFile, read_file_to_run, read_text
from yrnode.config.paths import PENDING_RESTORES
from yrnode.deploy.remote.file_arguments import choose_archive_place
from yrnode.deploy.remote.node_search import choose_node
from yrnode.features.backup.archive import Backup, BackupManifest, is_plain_path, write_backup
from yrnode.features.backup.local_files import describe_skipped_files, parse_revision, read_files
from yrnode.features.backup.remote_node import fetch_backup, list_ssh_nodes
from yrnode.features.backup.summary import describe_content, format_content
from yrnode.features.backup.usage import export_usage
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.named_key import NamedKeys
from yrnode.model.revision import Revision
from yrnode.model.text import sanitize_text, shorten_names
from yrnode.node.key_files import KeyFiles
from yrnode.node.operator.cluster_records import ClusterRecords, collect_records, parse_records
from yrnode.node.revisions.files import RevisionFiles
from yrnode.process.lock import is_node_locked
from yrnode.programs.saved_keys import load_saved_keys
from yrnode.util.git_ignore import ignore_in_git
from yrnode.util.operator_name import describe_own_user

_PREFIX = "yrnode-backup-"
_TIMEOUT_S = 60.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("to", metavar="FILE", nargs="?", default=".", help="the archive (.tar.gz) or its directory")
    parser.epilog = (
        "The archive has the cluster file with its history, the CA, all keys and revocations, and the usage. Run "
        "this on the machine that has the directory ca, and keep the archive private and on another machine. "
        "yrnode restore ARCHIVE brings it back."
    )


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    """Return 1 if the cluster could not deliver a part. The archive is written anyway, and names that part."""
    directory, name = choose_archive_place("backup", args.to)
    file = read_file_to_run(args.config) if is_node_in_container(args) else find_cluster_elsewhere(args)
    backup = _fetch_from_cluster(args, file) if file else _read_from_node(locate_daemon(args, must_run=False))
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(backup.manifest.created_at))
    path = directory / (name or f"{_PREFIX}{backup.records.cluster}-{moment}.tar.gz")
    content = describe_content(path, backup)
    _keep_out_of_git(path)
    write_backup(path, backup, content["lacks"])
    title = sanitize_text(f"{path}: {format_bytes(path.stat().st_size)}")
    advice = "The archive has secrets: keep it private, and on another machine. To use it: yrnode restore ARCHIVE"
    print_result(args, content, [title, *format_content(backup, content), advice])
    return 1 if backup.manifest.gaps else 0


def _fetch_from_cluster(args: argparse.Namespace, file: ClusterFile) -> Backup:
    """Return the backup of a node, with the files that only this machine has."""
    own_files = read_files(read_file_to_run(file.path).cluster, file.path.absolute().parent)
    with list_ssh_nodes(args, file.cluster) as nodes:
        node = choose_node(nodes)
        if node is None:
            raise explain_failure(args, nodes)
        backup = fetch_backup(node)
    if backup.records.cluster != file.cluster.cluster:
        problem = f"{node.name} is a node of cluster {backup.records.cluster}"
        raise CommandFailed(sanitize_text(f"backup: {problem}; correct nodes.{node.name}"))
    # The node's copy of a script is the one in use.
    edited = [name for name, content in own_files.items() if backup.files.get(name, content) != content]
    edited += [file.path.name] if file.text != backup.records.current.text else []
    outside = (
        *backup.manifest.outside,
        *(f"this machine's version of {name}, which is not in use" for name in edited),
    )
    manifest = replace(backup.manifest, file_name=_choose_file_name(file.path), outside=outside)
    return replace(backup, manifest=manifest, files={**own_files, **backup.files})


def _read_from_node(location: DaemonLocation) -> Backup:
    created_at = time.time()
    records, gaps = _read_records(location)
    base = Path(location.file).absolute().parent
    cluster = parse_revision(records.current, base)
    files = read_files(cluster, base)
    outside = list(_describe_outside_keys(records.current, files, location.state_dir))
    outside += describe_skipped_files(cluster, base, files)
    pending = location.state_dir.glob(PENDING_RESTORES)
    gaps += (f"the content of {path}, whose restore is not complete" for path in pending)
    with contextlib.suppress(UsageError):
        # The file on a deployed host stays as it is after `apply`.
        if all(read_text(location.file) != each.text for each in records.revisions):
            outside.append(f"the edits of {location.file} on {location.node}, which are not applied")
    usage, usage_gaps = export_usage(location)
    file_name = _choose_file_name(Path(location.file))
    user = describe_own_user(location.node)
    manifest = BackupManifest(created_at, user, __version__, file_name, (*gaps, *usage_gaps), tuple(outside))
    return Backup(manifest, records, files, usage)


def _read_records(location: DaemonLocation) -> tuple[ClusterRecords, list[str]]:
    """Return the records of the daemon, or else those on its disk, with the gaps in them."""
    try:
        exported = DaemonClient(location, _TIMEOUT_S).post("/control/export-records", {})
    except DaemonUnreachable:
        return _read_saved_records(location)
    return parse_records(exported["records"]), exported["gaps"]


def _read_saved_records(location: DaemonLocation) -> tuple[ClusterRecords, list[str]]:
    state_dir = location.state_dir
    try:
        is_node_locked(state_dir)
    except PermissionError:
        raise CommandFailed(f"{state_dir} is for root and the daemon's own user; use sudo") from None
    reject_later_format(state_dir)
    files = RevisionFiles(state_dir)
    current = files.load_text(files.load_state().current)
    if current is None:
        raise CommandFailed(f"backup: {location.node} has no readable revision in {state_dir}; use another node")
    key_files = KeyFiles(state_dir, location.run_dir)
    keys = key_files.load() or NamedKeys()
    gaps = [f"the keys in {path}, which is unreadable" for path in key_files.damaged]
    cluster = parse_revision(current, Path(location.file).absolute().parent)
    if not cluster.has_one_node:
        gaps.append(f"the latest changes of keys and revisions, if any: yrnode does not run on {location.node}")
    known = filter(None, map(files.load_text, reversed(files.list_ids())))
    return collect_records(cluster.cluster, keys, known, current), gaps


def _describe_outside_keys(current: Revision, files: Mapping[str, bytes], state_dir: Path) -> Iterator[str]:
    """Describe the API keys of groups that are in none of the archive's files."""
    texts = [current.text.encode(), current.generated_key.encode(), *files.values()]
    saved = load_saved_keys(state_dir).by_digest
    groups = group_pairs((digest, group) for group, digest in (current.key_digests or {}).items())
    for digest, names in groups.items():
        if not all(any(os.fsencode(key) in text for text in texts) for key in saved.get(digest, ())):
            source = "the daemon's environment or a file elsewhere; back that up yourself"
            yield f"the API key of {shorten_names(names)}, which comes from {source}"


def _choose_file_name(file: Path) -> str:
    return file.name if is_plain_path(file.name) else "cluster.yaml"


def _keep_out_of_git(path: Path) -> None:
    """Let git ignore the archive, because the directory of a cluster file is often a repository."""
    if any(os.path.lexists(directory / ".git") for directory in path.resolve().parents):
        escaped = "".join(each if each.isalnum() or each in "._-" else "*" for each in path.name)
        ignore_in_git(path.parent, [f"/{_PREFIX}*.tar.gz" if path.name.startswith(_PREFIX) else f"/{escaped}"])
