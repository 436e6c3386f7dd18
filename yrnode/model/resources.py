"""How much of a limited resource of the host the components use. It is only shown."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Resource(str, Enum):
    OPEN_FILES = "open-files"  # of one process
    MEMORY_MAPS = "memory-maps"  # of one process
    ADDRESS_SPACE = "address-space"  # of one process
    USER_TASKS = "user-tasks"  # threads and processes of one user
    GROUP_TASKS = "cgroup-tasks"
    HOST_TASKS = "host-tasks"
    HOST_FILES = "host-files"
    GROUP_MEMORY = "cgroup-memory"
    HOST_MEMORY = "host-memory"
    SHARED_MEMORY = "dev-shm"
    DISK_SPACE = "disk-space"  # of one file system with directories of the node
    DISK_INODES = "disk-inodes"


@dataclass(frozen=True)
class ResourceUse:
    """The fullest limit of one kind. `component`: empty if all components share the limit.

    `holder`: what the limit applies to, such as a process. `note`: what uses most of it. `reserved`: the part of
    `used` that is taken on purpose and does not grow. `low_since`: monotonic seconds, while it is nearly used up.
    `instance`: that of the component, or the device of a file system.
    """

    resource: Resource
    used: int
    limit: int
    holder: str
    component: str = ""
    instance: str = ""
    note: str = ""
    reserved: int = 0
    low_since: float | None = None

    @property
    def key(self) -> tuple[Resource, str, str]:
        return self.resource, self.component, self.instance

    @property
    def ratio(self) -> float:
        reserved = min(self.reserved, self.used)
        return (self.used - reserved) / max(self.limit - reserved, 1)
