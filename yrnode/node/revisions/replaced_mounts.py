"""Find the mounted files that the host has replaced, while this container still has the old ones.

The command `yrnode` compares the contents, but only on its own host. The other nodes publish what the kernel shows.
"""

from __future__ import annotations

import re

from yrnode.config.cluster import Cluster
from yrnode.process.paths import parse_mounts, read_text

MOUNT_TABLE = "/proc/self/mountinfo"


def list_replaced_mounts(cluster: Cluster) -> list[str]:
    """Return those that the cluster file names outside `deploy`."""
    deleted = parse_mounts("\n".join(line for line in read_text(MOUNT_TABLE).splitlines() if "//deleted " in line))
    if not deleted:
        return []
    values = cluster.model_dump_json(exclude={"deploy"})
    return sorted(path for path in deleted if re.search(rf"(?<![\w.-]){re.escape(path)}(?![\w.-])", values))
