"""The record on each host of what deployments have changed there, from which `deploy --remove` undoes it."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories
from yrnode.config.paths import (
    DEFAULT_RUN_DIR,
    FIRST_REVISION_FILE,
    GENERATED_KEY_FILE,
    INSTALL_DIR,
    PENDING_RESTORES,
    VERSION_LINK,
)
from yrnode.deploy.agent import agent, undo
from yrnode.deploy.containers.container_unit import UNIT_PATHS
from yrnode.deploy.hosts import own_files
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.files import SECRET
from yrnode.deploy.hosts.node import COMMAND, DeployedNode
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.ssh.shell import UNIT, Shell
from yrnode.model.errors import UsageError
from yrnode.node.key_files import NAMED_KEYS_FILE
from yrnode.process.lock import LOCK_FILE

RECORD_FILE = Path("/var/lib/yrnode-deploy.json")
"""The record's path. It is outside the installation, because it lasts as long as the stored data."""
PACKAGE_SETUP = INSTALL_DIR / "setup"
UNIT_FILE = Path("/usr/lib/systemd/system") / UNIT
PODMAN_UNIT = "podman-restart.service"
"""Podman's unit that starts containers at boot. A stored record may list it among its `units`."""
USERS = ("yrnode-etcd", "yrnode-router")
_UNIT_DIRECTORIES = (DEFAULT_RUN_DIR, Path("/var/lib/yrnode"), Path("/var/log/yrnode"))
"""The directories that systemd creates for yrnode's unit, even if the cluster file names other ones."""


class HostRecord(BaseModel, extra="allow"):
    text: str = ""
    """The cluster file of the last deployment."""
    files: dict[Path, dict[str, Any] | None] = {}
    """Maps each written file or link to the saved original that it has replaced, or to None."""
    directories: set[Path] = set()
    """The directories that did not exist before a deployment."""
    foreign: set[Path] = set()
    """Entries that have one of yrnode's names, but existed before it first ran."""
    users: set[str] = set()
    units: set[str] = set()
    runtimes: set[str] = set()
    package: str = ""
    """Identifies the .deb or .rpm that was installed at the first deployment."""


def record_changes(hosts: ConnectedHosts, node: DeployedNode) -> None:
    """Add to the host's record what this deployment is about to change.

    Call this before the changes, so that an interrupted deployment can be removed too.
    """
    machine = node.machine
    host = machine.host
    record = load_record(host) or HostRecord()
    if not record.files:
        record.package = identify_package(host)
    state_dir = get_node_directories(hosts.cluster, node.name).state_dir
    if not record.text and not host.list_existing(state_dir / LOCK_FILE):
        entries = own_files.list_data_entries(hosts.cluster, node.name)
        entries += own_files.list_run_entries(hosts.cluster, node.name)
        record.foreign = set(own_files.find_own_paths(machine.connection, entries))
        if restored := {path for path in record.foreign if path.match(PENDING_RESTORES)}:
            # `yrnode restore` has prepared the host.
            restored |= {state_dir / name for name in (NAMED_KEYS_FILE, GENERATED_KEY_FILE, FIRST_REVISION_FILE)}
            record.foreign -= restored
            record.directories.add(state_dir)
    record.text = hosts.file.text
    files = [*node.new_files, COMMAND, VERSION_LINK]
    directories = list_node_directories(hosts.cluster, node.name)
    if node.has_systemd:
        record.units.add(UNIT)
        if machine.container:
            files += UNIT_PATHS
        else:
            files.append(UNIT_FILE)
            directories += _UNIT_DIRECTORIES
    if machine.container:
        record.runtimes.add(machine.container.runtime.name)
    else:
        record.users.update(user for user in USERS if host.query("id", user) is None)
    record.files |= {
        path: machine.connection.call(undo.save_file, path) for path in files if path not in record.files
    }
    needed = {*directories, *(parent for path in (*files, *directories) for parent in path.parents)}
    record.directories |= needed - set(map(Path, host.list_existing(*needed)))
    save_record(host, record)


def save_record(host: Shell, record: HostRecord) -> None:
    host.connection.call(agent.write, RECORD_FILE, SECRET, data=record.model_dump_json().encode())


def load_record(host: Shell) -> HostRecord | None:
    """Read the host's record, or return None if it is missing or damaged."""
    with contextlib.suppress(ValidationError):
        return HostRecord.model_validate_json(read_file(host, RECORD_FILE))
    return None


def list_node_directories(cluster: Cluster, node: str) -> list[Path]:
    own = get_node_directories(cluster, node)
    written = (own.state_dir, own.run_dir, own.log_dir, own.etcd_data_dir, cluster.restarts.compile_dir)
    return list(filter(None, written))


def identify_package(host: Shell) -> str:
    """Return a text that differs for each version of the .deb or .rpm. It is empty if none is installed."""
    return host.run("sha256sum", PACKAGE_SETUP) if host.list_existing(PACKAGE_SETUP) else ""


def read_file(host: Shell, path: Path) -> bytes:
    """Return the content of a file on the host. It is empty if the file is missing."""
    return bytes.fromhex(host.connection.call(agent.read, path)[0] or "")


def parse_stored_text(text: str) -> Cluster | None:
    with contextlib.suppress(UsageError):
        return parse_for_host(text, is_stored=True)
    return None
