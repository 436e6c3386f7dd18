"""Find the deployment on a host, and make sure that it is that of the cluster file. Nothing here changes the host."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.layout import NodeDirectories, get_node_directories
from yrnode.config.load import ClusterFile
from yrnode.config.local_node import NAME_FILE, find_interface
from yrnode.deploy.agent import agent, undo
from yrnode.deploy.hosts import own_files
from yrnode.deploy.hosts.connected_hosts import CLUSTER_FILE
from yrnode.deploy.hosts.files import list_named_files
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.hosts.record import (
    RECORD_FILE,
    HostRecord,
    identify_package,
    load_record,
    parse_stored_text,
    read_file,
)
from yrnode.deploy.ssh.shell import Shell
from yrnode.model.errors import CommandFailed


@dataclass(frozen=True)
class HostDeployment:
    """What deployments have left on one host."""

    name: str
    host: Shell
    record: HostRecord
    clusters: list[Cluster]
    """The deployed cluster file, followed by the revisions that the node has saved."""
    package: str
    """Identifies the installed .deb or .rpm."""
    is_local: bool
    """Whether the host may be the operator's own machine."""

    @property
    def directories(self) -> NodeDirectories:
        return get_node_directories(self.clusters[0], self.name)


def find_deployment(machine: StagedMachine, file: ClusterFile) -> HostDeployment | None:
    """Return what is deployed on the host, or None. Raises CommandFailed if it is another cluster or node.

    The paths come from the host's own files, since the operator's file may have been edited.
    """
    name = machine.name
    host = machine.host
    address = file.cluster.nodes[name].address
    if not machine.connection.call(agent.has_address, address):
        raise CommandFailed(f"ssh connects to a host without the address {address}; correct nodes.{name}")
    record = load_record(host)
    if record is None:
        if own_files.find_own_paths(machine.connection, [own_files.VERSIONS]):
            problem = f"{RECORD_FILE} is missing or damaged, so yrnode's files cannot be told from yours"
            raise CommandFailed(f"{problem}; restore it, or remove this deployment with yrnode 0.6.0")
        return None
    deployed = parse_stored_text(record.text)
    if deployed is None:
        raise CommandFailed(f"this yrnode cannot read {RECORD_FILE}; use the version that deployed the host")
    state_dir = get_node_directories(deployed, name).state_dir if name in deployed.nodes else deployed.state_dir
    clusters = [deployed, *_read_revisions(host, state_dir)]
    installed = parse_stored_text(read_file(host, CLUSTER_FILE).decode(errors="replace"))
    for cluster in filter(None, [*clusters, installed]):
        if cluster.cluster != file.cluster.cluster:
            raise CommandFailed(f"it belongs to cluster {cluster.cluster}; remove it with the file of that cluster")
    saved_name = read_file(host, state_dir / NAME_FILE).decode(errors="replace").strip()
    if name not in deployed.nodes or saved_name not in ("", name):
        raise CommandFailed(f"it was deployed as {saved_name or 'another node'}; use that name in the file")
    is_local = find_interface(address) is not None
    if is_local and file.path.resolve().parent == CLUSTER_FILE.parent.resolve():
        # The operator works with these files now, and may have no other copy.
        for path in (CLUSTER_FILE, *dict(list_named_files(file.cluster))):
            record.files.pop(path, None)
    own = [cluster for cluster in clusters if name in cluster.nodes]
    return HostDeployment(name, host, record, own, identify_package(host), is_local)


def _read_revisions(host: Shell, state_dir: Path) -> Iterator[Cluster]:
    directory = state_dir / "revisions"
    for name in host.connection.call(undo.list_directories, directory).get(str(directory), ()):
        with contextlib.suppress(ValueError, KeyError, TypeError):
            if cluster := parse_stored_text(str(json.loads(read_file(host, directory / name))["text"])):
                yield cluster
