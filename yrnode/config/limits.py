"""The limits of the cluster file. docs/reference/hosts.md lists them.

None applies to a stored revision, unless it is higher than that of the version that has stored it.
"""

from yrnode.model.errors import UsageError

MAX_BYTES = 1024**2
"""etcd accepts requests of 1.5 MB, and a revision is written in one."""
MAX_VALUES = 50_000
"""The YAML parser needs about 5 s for them."""
MAX_DEPTH = 40
MAX_TEXT_LENGTH = 16 * 1024**2
"""The total length of all keys and values, with each alias replaced."""
MAX_DIGITS = 300
"""A longer number cannot be converted to a float."""

MAX_NODES = 5_000
"""`no_proxy` has all their addresses, and Linux limits a variable to 128 KB."""
MAX_NODE_NAMES_LENGTH = 200 * 1024
"""The record of the cache has all names, in one value of etcd."""
MAX_GROUPS = 2_000
MAX_SERVICES = 2_000
MAX_ROUTERS = 256
MAX_NODE_DEVICES = 1_024
"""The most NPUs of one node, and so of one rank. Each rank has at least one NPU, so the limits for NPUs are those for
ranks too."""
MAX_DEVICES = 100_000

MAX_COMMAND_LENGTH = 2 * 1024**2
"""The total length of one process's flags and variables. Linux usually starts no program with more."""
MAX_COMMANDS_LENGTH = 128 * 1024**2
"""The same for all processes together."""

MAX_PROBLEMS = 100
"""How many problems are reported at once. Each may compare a name with all known ones."""


class AboveLimit(UsageError):
    """A cluster file exceeds a limit. It has one line."""


def format_length(length: int) -> str:
    return f"{length // 1024**2} MB" if length >= 1024**2 else f"{length // 1024} KB"
