"""Install certificates on the nodes of a manual installation: directly on this machine, and elsewhere over ssh."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CA, CERT, KEY
from yrnode.deploy.agent import agent
from yrnode.deploy.hosts.connected_hosts import list_ssh_targets
from yrnode.deploy.hosts.files import PUBLIC, SECRET
from yrnode.deploy.hosts.fleet import HostsFailed, run_on_all
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.text import shorten_names
from yrnode.programs.etcd.certificate_authority import are_different_authorities


@dataclass(frozen=True)
class _Receiver:
    """A node that gets the files in `source`."""

    name: str
    connection: AgentConnection
    source: Path
    destination: Path

    def has_other_authority(self) -> bool:
        if not self.connection.open():
            raise CommandFailed("ssh or sudo needs a password or a confirmation")
        (installed,) = self.connection.call(agent.read, self.destination / CA)
        return bool(installed) and are_different_authorities(
            bytes.fromhex(installed), (self.source / CA).read_bytes()
        )

    def write_files(self) -> None:
        for file, mode in ((KEY, SECRET), (CERT, PUBLIC), (CA, PUBLIC)):
            self.connection.call(agent.write, self.destination / file, mode, data=(self.source / file).read_bytes())


def install_certificates(cluster: Cluster, sources: Mapping[str, Path], destination: Path) -> dict[str, str]:
    """Copy each node's directory in `sources`. Return the error of each node that has not got its files.

    Raises UsageError, and copies nothing, if a node has the files of another CA.
    """
    failures: dict[str, str] = {}
    foreign: list[str] = []
    receivers = []

    def run_on_reached(work: Callable[[_Receiver], object], hosts: list[_Receiver]) -> None:
        try:
            run_on_all([receiver for receiver in hosts if receiver.name not in failures], work)
        except HostsFailed as e:
            failures.update(e.problems)

    def compare_authority(receiver: _Receiver) -> None:
        if receiver.has_other_authority():
            foreign.append(receiver.name)

    with contextlib.ExitStack() as connections:
        for name, target in list_ssh_targets(cluster).items():
            # On this machine, the files belong to the user of this command, as whom yrnode may run.
            connection = AgentConnection(
                target, cluster.deploy.python or "" if target else sys.executable, as_root=bool(target)
            )
            connections.callback(connection.close)
            receivers.append(_Receiver(name, connection, sources[name], destination))
        run_on_reached(compare_authority, receivers)
        if foreign:
            problem = f"{destination} on {shorten_names(sorted(foreign))} has certificates of another CA"
            raise UsageError(f"certs: {problem}; run this where its directory ca is, or remove those files")
        # One at a time, because nodes may share the directory.
        for receiver in receivers:
            run_on_reached(_Receiver.write_files, [receiver])
    return failures
