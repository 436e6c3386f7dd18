"""The versions of yrnode that a host may have when this one is deployed."""

from yrnode import __version__
from yrnode.model.versions import is_before

PREVIOUS_RELEASE = "0.7.0"
"""The oldest version whose daemon may run beside this one."""


def describe_unsupported(version: str, *, is_running: bool = True) -> str:
    """Return why a host with this version is refused and what to do, or an empty string.

    A stopped host may have any earlier version, because its stored data is migrated.
    """
    if is_before(__version__, version):
        problem = f"it has yrnode {version}, and a downgrade to {__version__} is not possible"
        return f"{problem}; deploy with {version} or later"
    if is_running and is_before(version, PREVIOUS_RELEASE):
        problem = f"it runs yrnode {version}, and {__version__} upgrades a running node only from {PREVIOUS_RELEASE}"
        return f"{problem}; deploy with {PREVIOUS_RELEASE} first, or stop yrnode on all hosts"
    return ""
