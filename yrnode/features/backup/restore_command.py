"""`yrnode restore`: shows a backup, and merges it into this machine's files and into the cluster."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.changes import print_progress
from yrnode.cli.control import require_confirmation
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.table import print_json, print_warnings
from yrnode.config.cluster import Cluster
from yrnode.config.load import read_file_to_run
from yrnode.config.local_node import list_local_nodes
from yrnode.config.paths import DEFAULT_FILE, get_given_file
from yrnode.deploy.init.key_script import keep_secrets_out_of_git
from yrnode.features.backup.archive import Backup, read_backup
from yrnode.features.backup.destination import Destination, find_destination, reject_other_cluster
from yrnode.features.backup.local_files import LocalPlan, create_files, parse_revision, plan_files
from yrnode.features.backup.summary import describe_content, format_content
from yrnode.model.text import shorten_names

if TYPE_CHECKING:
    from yrnode.interface.backup import MergedBackupJson, RestoreJson


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("archive", metavar="ARCHIVE", help="an archive of yrnode backup")
    parser.add_argument("--dry-run", action="store_true", help="show the backup and the plan, and change nothing")
    parser.epilog = (
        "A restore only adds what is missing, so it can be repeated. It changes no existing file, and revives no "
        "key that the cluster has revoked. After a loss of all disks, run it before yrnode deploy. It creates the "
        "cluster file of --config; without that, one in /etc/yrnode on a node, and otherwise in this directory."
    )


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    backup = read_backup(Path(args.archive))
    file, cluster = _choose_cluster_file(args, backup)
    args.config = str(file)
    content = describe_content(Path(args.archive), backup)
    files = plan_files(backup, file)
    result: RestoreJson = {
        **content,
        "created": sorted(map(str, files.created)),
        "kept": sorted(map(str, files.kept)),
        "merged": None,
        "next": "",
    }
    with contextlib.ExitStack() as connections:
        destination = find_destination(args, backup, cluster, connections)
        print_progress(args, *format_content(backup, content), *_format_plan(backup, cluster, files, destination))
        if not args.dry_run:
            require_confirmation(args, "restore", "Restore?")
            create_files(files)
            if files.created and not list_local_nodes(cluster):
                keep_secrets_out_of_git(file)
            result["merged"] = destination.restore()
            result["next"] = destination.next_step
    if merged := result["merged"]:
        print_progress(args, *_format_merge(merged))
        print_warnings(merged["warnings"])
    if result["next"]:
        print_progress(args, f"Next: {result['next']}")
    print_json(args, result)
    return 0


def _choose_cluster_file(args: argparse.Namespace, backup: Backup) -> tuple[Path, Cluster]:
    """Return the path of the cluster file, and its values. Those of the backup stand in for a missing file."""
    file = Path(get_given_file(args.config, os.environ) or _find_default_file(backup))
    if not os.path.lexists(file):
        return file, parse_revision(backup.records.current, file.absolute().parent)
    cluster = read_file_to_run(file).cluster
    reject_other_cluster(backup, cluster.cluster, str(file))
    return file, cluster


def _find_default_file(backup: Backup) -> str:
    name = backup.manifest.file_name
    is_node = list_local_nodes(parse_revision(backup.records.current, Path.cwd()))
    if os.path.lexists(DEFAULT_FILE) or (is_node and not os.path.lexists(name)):
        return DEFAULT_FILE
    # The next step has it as an argument.
    return os.path.abspath(name) if name.startswith("-") else name


def _format_plan(backup: Backup, cluster: Cluster, files: LocalPlan, destination: Destination) -> Iterator[str]:
    yield "plan:"
    before = parse_revision(backup.records.current, files.base.absolute())
    if {node.address for node in before.nodes.values()}.isdisjoint(node.address for node in cluster.nodes.values()):
        hosts = shorten_names([node.address for node in before.nodes.values()])
        yield f"  warning: the backup is of other hosts ({hosts}); its keys get access to this cluster"
    if files.created:
        yield f"  create {', '.join(sorted(map(str, files.created)))}"
    for path in files.kept:
        yield f"  keep {path}, which differs; to get the backup's, move it away and restore again"
    yield f"  {destination.plan}"


def _format_merge(merged: MergedBackupJson) -> Iterator[str]:
    if not any((merged["added_keys"], merged["revoked_keys"], merged["revisions"], merged["usage"])):
        yield "the cluster has got nothing new"
    if merged["added_keys"]:
        yield f"restored keys: {shorten_names(merged['added_keys'])}"
    if merged["revoked_keys"]:
        yield f"revoked, as in the backup: {shorten_names(merged['revoked_keys'])}"
    if merged["revisions"]:
        yield f"restored revisions: {merged['revisions']}; see yrnode config history"
    if merged["usage"]:
        yield "restored the usage; see yrnode requests"
    if merged["still_revoked"]:
        yield f"not restored, because revoked since the backup: {shorten_names(merged['still_revoked'])}"
