"""The observed facts from which a deployment is planned."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from yrnode.config.cluster import Cluster
    from yrnode.deploy.on_host.inspection import UsedRevision
    from yrnode.interface.status import StatusJson


@dataclass(frozen=True)
class ObservedContainer:
    """How a host's container differs from the one that it should have."""

    image: str
    change: str = ""
    """The plan's line about the container, if it is outdated or its replacement was interrupted."""
    is_outdated: bool = False
    changes_image: bool = False
    has_moves: bool = False
    lacks_unit: bool = False
    image_id: str = ""
    keeps_image: bool = False
    """Whether the present container's image stays, because none is requested or the host lacks the requested tag."""


@dataclass(frozen=True)
class ObservedNode:
    name: str
    version: str = ""
    """The yrnode version of the daemon, or else of the installed command."""
    status: StatusJson | None = None
    revision: UsedRevision | None = None
    container: ObservedContainer | None = None
    is_running: bool = False
    is_interrupted: bool = False
    """Whether an earlier run has begun to replace the node's container."""
    needs_upgrade: bool = False
    outdated_processes: Sequence[str] = ()
    """The running components that the new daemon cannot work with."""
    needs_securing: bool = False
    """Whether the node has run without the defaults that the cluster is to have. It must stop to get them."""
    has_systemd: bool = True
    new_programs: Sequence[str] = ()
    own_dscli: Path | None = None
    """The datasystem of the host or image, if it replaces an earlier copy."""
    datasystem_warning: str = ""
    new_files: Sequence[Path] = ()
    overwritten_files: Sequence[Path] = ()
    """The new files that replace an existing one with other content, except for the cluster file."""

    @property
    def has_outdated_container(self) -> bool:
        return self.container is not None and self.container.is_outdated

    @property
    def is_undisturbed(self) -> bool:
        return self.is_running and not self.is_interrupted


@dataclass(frozen=True)
class ObservedHosts:
    """The cluster file and its checked hosts."""

    path: Path
    text: str
    cluster: Cluster
    nodes: Sequence[ObservedNode]
    left_out: Mapping[str, str] = field(default_factory=dict)
    new_ca_dir: Path | None = None
    """The directory in which the deployment creates a certificate authority, if it needs a new one."""
    unused_ca_dir: Path | None = None
    """The operator's directory `ca`, if the hosts have another CA."""
    kept_programs: Mapping[str, Path] = field(default_factory=dict)
    absent_packages: Path | None = None
    container_warnings: Sequence[str] = ()

    @property
    def is_stopped(self) -> bool:
        return not any(node.is_running or node.is_interrupted for node in self.nodes)

    @property
    def status(self) -> StatusJson | None:
        return next((node.status for node in self.nodes if node.status), None)
