"""Find the ranks and relays that still run the code of 0.6.0 or earlier, which this version cannot work with.

No record names the version that has started a process, so the files of that start have to show it.
"""

# Delete in 0.9.0, with `_list_upgrade_steps` in `plan/plan.py`.

from dataclasses import dataclass
from pathlib import Path

import psutil

from yrnode.config.layout import NodeDirectories
from yrnode.injected.middleware.switch import KEY_CACHES_FILE
from yrnode.model.layout import RELAY, ROUTER
from yrnode.relay.protocol.instances import list_instance_sockets

_PLUGIN_DIRS = ("python", "cache-plugin")
_NEW_MODULE = "python/yrnode_resumption/key_caches.py"
"""0.7.0 writes it before it starts any rank."""
_START_TIME_ERROR_S = 2.0


@dataclass(frozen=True)
class RunningComponent:
    name: str
    instance: str
    pid: int


@dataclass(frozen=True)
class NodeProcesses:
    directories: NodeDirectories
    components: list[RunningComponent]


def find_outdated_processes(request: NodeProcesses) -> list[str]:
    """Return the names of these components."""
    return [component.name for component in request.components if _is_outdated(component, request.directories)]


def _is_outdated(component: RunningComponent, directories: NodeDirectories) -> bool:
    if component.name in (ROUTER, RELAY):
        sockets = list_instance_sockets(directories.run_dir / component.name)
        return "" in sockets and component.instance not in sockets
    is_rank = component.name.startswith("rank/")
    return is_rank and _has_outdated_plugins(directories.get_working_dir(component.name), component.pid)


def _has_outdated_plugins(directory: Path, pid: int) -> bool:
    """A rank without any plug-in has no code of yrnode in it, and may keep running."""
    if (directory / KEY_CACHES_FILE).exists() or not any((directory / name).exists() for name in _PLUGIN_DIRS):
        return False
    try:
        started_at = psutil.Process(pid).create_time()
        # The files are also written for a standby, while the rank keeps running.
        return (directory / _NEW_MODULE).stat().st_mtime > started_at + _START_TIME_ERROR_S
    except psutil.NoSuchProcess:
        return False
    except FileNotFoundError:
        return True
