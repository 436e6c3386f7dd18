"""The systemd unit that starts a node's container, in place of a restart policy.

A runtime does not retry a start that has failed, as when an NPU appears late at boot.
"""

from __future__ import annotations

from pathlib import Path

from yrnode.deploy.agent import agent
from yrnode.deploy.containers.runtime import Runtime
from yrnode.deploy.ssh.shell import UNIT

_UNIT_FILE = Path("/etc/systemd/system") / UNIT
"""The unit's path, which takes precedence over the unit of an installed .deb or .rpm."""
_SCRIPT = Path("/usr/libexec/yrnode-container")
"""The script that the unit runs. It is outside the installation, to which the container can write."""
UNIT_PATHS = (_UNIT_FILE, _SCRIPT)
_SOURCES = Path(agent.__file__).parent


def _render_files(runtime: Runtime) -> dict[Path, bytes]:
    program = runtime.host.connection.call(agent.which, runtime.name)
    unit = (_SOURCES / "container.service").read_text().format(script=_SCRIPT, runtime=program)
    return {_SCRIPT: (_SOURCES / "container.sh").read_bytes(), _UNIT_FILE: unit.encode()}


def has_active_unit(runtime: Runtime) -> bool:
    """Return whether the host's systemd unit is active, and its files are those of this yrnode."""
    files = _render_files(runtime)
    is_current = runtime.host.connection.call(agent.read, *files) == [content.hex() for content in files.values()]
    return is_current and runtime.host.query("systemctl", "is-active", UNIT) is not None


def install_unit(runtime: Runtime) -> None:
    """Write and enable the container's systemd unit, without starting it."""
    for path, content in _render_files(runtime).items():
        runtime.host.connection.call(agent.write, path, 0o644, data=content)
    # The link of an earlier `enable` may lead to the package's unit. This command also reloads the units.
    runtime.host.run("systemctl", "reenable", UNIT)


def is_runtime_disabled(runtime: Runtime) -> bool:
    """Whether systemd has the runtime's daemon, and does not start it at boot."""
    if not runtime.service or not runtime.has_systemd:
        return False
    units = (f"{runtime.service}.service", f"{runtime.service}.socket")
    states = runtime.host.query("systemctl", "show", "--property=UnitFileState", *units) or ""
    return "=disabled" in states and "=enabled" not in states
