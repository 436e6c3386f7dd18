"""Which files of a host a removal deletes, restores and keeps. Nothing here changes the host.

The directories and names that belong to yrnode are listed in `deploy/hosts/own_files.py`.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yrnode.config.layout import get_node_directories
from yrnode.config.paths import DEFAULT_RUN_DIR, INSTALL_DIR, INSTALLED_COMMAND, VERSION_LINK
from yrnode.deploy.agent import agent, undo
from yrnode.deploy.hosts import own_files
from yrnode.deploy.hosts.connected_hosts import CLUSTER_FILE
from yrnode.deploy.hosts.node import COMMAND
from yrnode.deploy.hosts.record import UNIT_FILE, read_file
from yrnode.deploy.removal.deployment import HostDeployment
from yrnode.process.paths import parse_mounts
from yrnode.programs.etcd.etcd_data_dir import OWNER_FILE
from yrnode.relay.protocol import access_log

_STAGE = INSTALL_DIR / "stage"
_PACKAGE_DIRECTORIES = {INSTALL_DIR, own_files.VERSIONS.directory, CLUSTER_FILE.parent, DEFAULT_RUN_DIR}


@dataclass(frozen=True)
class FilePlan:
    restored: dict[Path, dict[str, Any]]
    removed: list[Path]
    """The files to delete, and the directories to delete with all that they contain."""
    emptied: list[Path]
    """The directories that are empty after the deletions, and are removed too. The deepest is first."""
    kept: list[Path]
    """The paths that stay in yrnode's directories, because they are not yrnode's."""


def plan_files(deployment: HostDeployment, *, purge: bool) -> FilePlan:
    connection = deployment.host.connection
    name = deployment.name
    data = [entries for cluster in deployment.clusters for entries in own_files.list_data_entries(cluster, name)]
    wanted = [entries for cluster in deployment.clusters for entries in own_files.list_run_entries(cluster, name)]
    wanted += own_files.INSTALLATION
    directories = set(deployment.record.directories)
    links = own_files.find_own_paths(connection, [own_files.PROGRAM_LINKS])
    spared = deployment.record.foreign | {path for path in links if not _is_own_link(deployment, path)}
    if purge:
        in_use = {*_find_foreign_etcd(deployment), *_find_foreign_access_logs(deployment)}
        wanted += (entries for entries in data if entries.directory not in in_use)
    else:
        # One directory may be both run_dir and state_dir.
        spared.update(own_files.find_own_paths(connection, data))
        directories -= {path for entries in data for path in (entries.directory, *entries.directory.parents)}
    directories.update(entries.directory for entries in wanted if entries.is_own_directory)
    if deployment.package:
        directories -= _PACKAGE_DIRECTORIES
    found = [path for path in own_files.find_own_paths(connection, wanted) if path not in spared]
    # After an interruption, the revisions must still name the directories and the services.
    found.sort(key=lambda path: path.parent.name == "revisions")
    protected = _find_protected(deployment, found)
    protected.update(own_files.find_own_paths(connection, own_files.list_shared_entries(deployment.clusters)))
    written = _find_written_files(deployment)
    restored = {path: original for path, original in written.items() if original}
    removed = [path for path in (*written, *found) if path not in restored and path not in protected]
    emptied, others = _find_emptied(deployment, directories, removed)
    return FilePlan(restored, removed, emptied, sorted({*protected, *others} - restored.keys()))


def _find_written_files(deployment: HostDeployment) -> dict[Path, dict[str, Any] | None]:
    """Return the files that deployments have written and a removal has yet to undo, each with its saved original."""
    call = deployment.host.connection.call
    files = dict(deployment.record.files)
    if files and deployment.package != deployment.record.package:
        # The originals are not those of the present package.
        files[VERSION_LINK] = None
        files[COMMAND] = {"link": str(INSTALLED_COMMAND)} if deployment.package else None
        if deployment.package:
            files.pop(UNIT_FILE, None)
        elif UNIT_FILE in files:
            files[UNIT_FILE] = None
    # The user or a package may have replaced the two links since.
    if not _is_own_link(deployment, COMMAND):
        files.pop(COMMAND, None)
    if not own_files.VERSIONS.matches(Path(call(agent.read_link, VERSION_LINK)).name):
        files.pop(VERSION_LINK, None)
    return {path: original for path, original in files.items() if call(undo.save_file, path) not in (None, original)}


def _is_own_link(deployment: HostDeployment, path: Path) -> bool:
    return Path(deployment.host.connection.call(agent.read_link, path)).is_relative_to(INSTALL_DIR)


def _find_foreign_etcd(deployment: HostDeployment) -> Iterator[Path]:
    """Yield the etcd data directories that are not marked as this node's, and so must not be removed."""
    own = {"cluster": deployment.clusters[0].cluster, "node": deployment.name}
    for directory in {
        get_node_directories(cluster, deployment.name).etcd_data_dir for cluster in deployment.clusters
    }:
        with contextlib.suppress(ValueError):
            if json.loads(read_file(deployment.host, directory / OWNER_FILE)) == own:
                continue
        yield directory


def _find_foreign_access_logs(deployment: HostDeployment) -> Iterator[Path]:
    """Yield the access log directories that must stay, because they are links or lack yrnode's marker file."""
    call = deployment.host.connection.call
    for cluster in deployment.clusters:
        directory = get_node_directories(cluster, deployment.name).log_dir / access_log.DIRECTORY
        names = call(undo.list_directories, directory).get(str(directory), ())
        if access_log.MARK_FILE not in names or call(agent.read_link, directory):
            yield directory


def _find_protected(deployment: HostDeployment, paths: list[Path]) -> set[Path]:
    """Return those of the paths that must stay, because they contain weights or a mount, or link to a directory.

    A rank may download weights into its directory, and the user may mount something there.
    """
    host = deployment.host
    models = {group.model for cluster in deployment.clusters for group in cluster.groups.values()}
    mounts = parse_mounts(read_file(host, Path("/proc/self/mountinfo")).decode(errors="replace"))
    return set(map(Path, host.connection.call(undo.find_protected, paths, [*models, *mounts])))


def _find_emptied(
    deployment: HostDeployment, directories: set[Path], removed: Iterable[Path]
) -> tuple[list[Path], set[Path]]:
    """Return the directories that become empty, and the entries that remain in the other directories."""
    listings = deployment.host.connection.call(undo.list_directories, *directories)
    if listings.get(str(INSTALL_DIR)) == [_STAGE.name]:
        # It exists only for this connection.
        del listings[str(INSTALL_DIR)]
    gone = {*removed, _STAGE}
    emptied: list[Path] = []
    others: set[Path] = set()
    for directory in sorted(map(Path, listings), reverse=True):
        remaining = {directory / name for name in listings[str(directory)]} - gone
        others |= remaining - directories
        if not remaining:
            gone.add(directory)
            emptied.append(directory)
    return emptied, others
