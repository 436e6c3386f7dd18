"""Stop a node for good, whether its daemon runs under systemd, in a container, or by itself."""

from __future__ import annotations

from pathlib import Path

from yrnode.deploy.agent import agent, undo
from yrnode.deploy.containers.container_state import NAMES
from yrnode.deploy.containers.runtime import LABEL, Runtime
from yrnode.deploy.hosts.node import COMMAND, stop_daemon
from yrnode.deploy.on_host.environment import SERVICE_PATH
from yrnode.deploy.removal.deployment import HostDeployment
from yrnode.deploy.ssh.shell import UNIT
from yrnode.model.errors import CommandFailed
from yrnode.model.text import shorten_names
from yrnode.process.lock import LOCK_FILE


def is_running(deployment: HostDeployment) -> bool:
    return _has_daemon(deployment) or bool(_find_components(deployment))


def list_containers(deployment: HostDeployment) -> list[tuple[Runtime, str]]:
    """Return the host's containers that deployments have created, each with its runtime.

    Raises CommandFailed if a runtime does not respond, because it may start its container later.
    """
    host = deployment.host
    found = []
    for runtime in sorted(deployment.record.runtimes):
        if host.connection.call(agent.which, runtime):
            names = host.run(runtime, "ps", "--all", f"--filter=label={LABEL}", "--format={{.Names}}").split()
            found += [(Runtime(host, runtime), name) for name in NAMES if name in names]
    return found


def stop_node(deployment: HostDeployment, timeout_s: float) -> None:
    """Stop the daemon, which stops its components in order, and remove the node's containers.

    Raises CommandFailed if a component remains.
    """
    host = deployment.host
    containers = list_containers(deployment)
    for runtime, name in containers:
        host.query(runtime.name, "unpause", name)
    if UNIT in deployment.record.units and host.query("env", "systemctl", "cat", UNIT):
        host.run("systemctl", "stop", UNIT, timeout_s=timeout_s)
        host.query("systemctl", "reset-failed", UNIT)
    for runtime, name in containers:
        runtime.remove(name)
    stop_daemon(host, _get_lock(deployment), timeout_s)
    if _find_components(deployment) and not deployment.record.runtimes and host.list_existing(COMMAND):
        # Their daemon was killed, and only a daemon can prove which processes are its own.
        # Without --init, a SIGTERM during its start would end it before it has adopted them.
        argv = [COMMAND, "run", "--init", "--node", deployment.name]
        log = deployment.directories.log_dir / "yrnode.log"
        host.connection.call(agent.start_daemon, argv, {"PATH": SERVICE_PATH}, "/", log, _get_lock(deployment))
        stop_daemon(host, _get_lock(deployment), timeout_s)
    if pids := _find_components(deployment):
        raise CommandFailed(f"processes of its components still run (pid {shorten_names(pids)}); stop them")


def _get_lock(deployment: HostDeployment) -> Path:
    return deployment.directories.state_dir / LOCK_FILE


def _has_daemon(deployment: HostDeployment) -> bool:
    return bool(deployment.host.connection.call(agent.is_locked, _get_lock(deployment)))


def _find_components(deployment: HostDeployment) -> list[str]:
    return list(deployment.host.connection.call(undo.find_components, deployment.directories.state_dir))
