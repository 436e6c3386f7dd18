"""Choose the read-only mounts of a new container. No I/O.

The mount of a single file keeps the old file after a rename on the host, so its directory is mounted where possible.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath

from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.containers.container_state import is_below

CONFIG_DIR = os.path.dirname(DEFAULT_FILE)
_PRIVATE_TREES = (
    *("/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib64", "/proc", "/root", "/run", "/sbin", "/sys"),
    *("/tmp", "/usr", "/var"),  # noqa: S108  nothing is written there
)
"""The trees in which a file is mounted without its directory, whose other files are the system's or a user's."""
_CERTBOT_DIR = "/etc/letsencrypt"


@dataclass(frozen=True)
class NodePaths:
    """The host paths that a node's container may need, by how they are mounted."""

    needed: tuple[str, ...] = ()
    """The paths that must be mounted. A container that lacks one is replaced."""
    optional: tuple[str, ...] = ()
    """The paths that only a new container gets, because an existing one may have its own copy."""
    directories: tuple[str, ...] = ()
    """The directories to which the node writes."""
    new: tuple[str, ...] = ()
    """The files that the deployment will write."""
    run_dir: str = ""
    mentioned: tuple[str, ...] = ()
    """All that looks like a path in the cluster file. A component may write there."""


@dataclass(frozen=True)
class HostPath:
    """What the host has at a path."""

    exists: bool = True
    is_link: bool = False
    is_directory: bool = False
    is_model: bool = False
    is_home: bool = False
    parents: Sequence[str] = ()
    """The directories that could be mounted instead of this file: its own, and those of its links' targets.

    Empty if one of them is in a home directory or has subdirectories.
    """


@dataclass(frozen=True)
class MountChoice:
    """Chooses the read-only mounts of a new container.

    `earlier` has the mounts of the present container, and `targets` the paths where the operator mounts something.
    """

    paths: NodePaths
    on_host: Mapping[str, HostPath]
    earlier: Sequence[str] = ()
    targets: Sequence[str] = ()

    @property
    def needed(self) -> list[str]:
        return [path for path in self.paths.needed if self.on_host[path].exists or path in self.paths.new]

    @property
    def parents(self) -> set[str]:
        """The directories that may be mounted for the sake of a file."""
        return {parent for path in self._list_named() for parent in self.on_host[path].parents}

    def list_doubtful_directories(self) -> list[str]:
        """Return the directories that are mounted only if the image lacks them."""
        named = self._list_named()
        further = (path for path in (*named, *self.earlier) if path not in self.needed)
        directories = [
            path for path in further if self.on_host[path].is_directory and not self.on_host[path].is_model
        ]
        return sorted({*directories, *self.parents})

    def list_mounts(self, in_image: Collection[str]) -> list[str]:
        """Return the paths to mount.

        `in_image` has those of `list_doubtful_directories` that the image itself has.
        """
        named = self._list_named()
        mounts: list[str] = []
        for path in named:
            parents = self.on_host[path].parents
            if parents and all(self._may_mount_parent(parent) and parent not in in_image for parent in parents):
                mounts += parents
            elif path in self.needed or path not in in_image:
                mounts.append(path)
        # The groups start with their earlier revision, and may roll back to it.
        decided = {*named, *in_image, *self.parents}
        mounts += (path for path in self.earlier if path not in decided or self.on_host[path].is_model)
        covering = [*self.targets, *mounts]
        # A link may lead out of the mount that contains it.
        return [
            path
            for path in dict.fromkeys(mounts)
            if self._is_link(path) or not (is_below(path, self.targets) or self._is_file_in(path, covering))
        ]

    def _list_named(self) -> list[str]:
        return [*self.needed, *filter(self._may_mount_optional, self.paths.optional)]

    def _may_mount_optional(self, path: str) -> bool:
        found = self.on_host[path]
        is_large = found.is_home or path in ("/", *_PRIVATE_TREES)
        return found.exists and not is_large and ":" not in path and not is_below(path, self.needed)

    def _may_mount_parent(self, directory: str) -> bool:
        if ":" in directory or len(PurePath(directory).parents) < 2:
            return False
        if is_below(directory, _PRIVATE_TREES) and not is_below(directory, [_CERTBOT_DIR]):
            return False
        others = set(self.paths.mentioned) - {*self.paths.needed, *self.paths.optional}
        if any(is_below(path, [directory]) for path in others):
            return False
        # A runtime cannot create a mount point in a read-only mount, and the node must still write its files.
        written = [*self.paths.directories, *filter(None, [self.paths.run_dir])]
        has_mount = any(is_below(os.path.dirname(path), [directory]) for path in (*self.targets, *written))
        return not has_mount and not is_below(directory, written)

    def _is_link(self, path: str) -> bool:
        return path in self.on_host and self.on_host[path].is_link

    def _is_file_in(self, path: str, mounts: Collection[str]) -> bool:
        is_file = path in self.on_host and not self.on_host[path].is_directory
        return is_file and os.path.dirname(path) in mounts
