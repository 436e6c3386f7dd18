"""What the specifications of components depend on: the cluster file, and this host's environment and directories."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.layout import NodeDirectories, get_node_directories
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.spec.copied_datasystem import CopiedDatasystem


@dataclass(frozen=True)
class Host:
    """One node of a cluster file, as this host would run it."""

    cluster: Cluster
    node: str
    caller_env: Mapping[str, str]
    """yrnode's own environment."""
    engine_env: Mapping[str, str]
    """The environment after `env_from`."""
    nic: str | None = None
    """The node's network interface. None if the cluster file does not name it and no interface has the address."""
    copied_datasystem: CopiedDatasystem | None = None

    @property
    def address(self) -> str:
        return self.cluster.nodes[self.node].address

    @property
    def directories(self) -> NodeDirectories:
        return get_node_directories(self.cluster, self.node)

    @property
    def owner(self) -> InstanceOwner:
        """The owner of this node's processes."""
        return InstanceOwner(
            f"{self.cluster.cluster}/{self.node}", self.directories.state_dir, self.directories.run_dir
        )

    def get_working_dir(self, component: str) -> Path:
        return self.directories.get_working_dir(component)

    def get_run_dir(self, component: str) -> Path:
        """Return the directory of a component's sockets.

        It is short, because a socket's path is limited to 107 bytes.
        """
        return self.directories.run_dir / component.replace("/", "-")

    def get_log_file(self, component: str) -> Path:
        """Return the file that receives a component's stdout and stderr."""
        return self.directories.log_dir / f"{component.replace('/', '-')}.log"
