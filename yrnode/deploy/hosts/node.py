"""Inspect, start and upgrade the daemon of one node, which runs under systemd, in a container, or by itself."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories
from yrnode.config.own_image import START_COMMAND_FILE
from yrnode.config.paths import COMMAND_SCRIPT, CONTROL_SOCKET, INSTALLED_COMMAND, VERSION_LINK
from yrnode.deploy.agent import agent
from yrnode.deploy.agent.stale_mounts import describe_stale_mounts
from yrnode.deploy.containers.container import Container
from yrnode.deploy.containers.container_state import CURRENT, list_return_moves
from yrnode.deploy.containers.container_unit import has_active_unit, install_unit
from yrnode.deploy.containers.host_command import build_host_command
from yrnode.deploy.hosts.bundles import YRNODE
from yrnode.deploy.hosts.files import PUBLIC, File
from yrnode.deploy.hosts.health import is_drained_by_deploy
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.hosts.node_paths import list_node_paths
from yrnode.deploy.hosts.supported_versions import describe_unsupported
from yrnode.deploy.on_host.inspection import (
    Inspection,
    InspectionRequest,
    differ_beyond_deploy,
    inspect_node,
    parse_for_host,
    read_daemon_command,
)
from yrnode.deploy.on_host.outdated_processes import NodeProcesses, RunningComponent, find_outdated_processes
from yrnode.deploy.ssh.shell import UNIT, ProgramFailed, Shell
from yrnode.model.errors import CommandFailed
from yrnode.model.units import format_time_span
from yrnode.process.lock import LOCK_FILE
from yrnode.programs.base.preflight.finding import Finding, Severity
from yrnode.util.operator_name import build_operator_assignment
from yrnode.util.shipped import find_shipped
from yrnode.util.start_wait import StartWait

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson

COMMAND = Path("/usr/bin/yrnode")
DAEMON_TIMEOUT_S = 180.0
POLL_PERIOD_S = 1.0
_BACKGROUND_COMMAND = [str(COMMAND), "run", "--init"]
_REQUEST_DAEMON = r"""
import socket, sys
daemon = socket.socket(socket.AF_UNIX)
daemon.settimeout(10)
daemon.connect(sys.argv[1])
data = sys.argv[3].encode()
daemon.sendall(f"{sys.argv[2]} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(data)}\r\n\r\n".encode() + data)
head, _, body = daemon.makefile("rb").read().partition(b"\r\n\r\n")
sys.stdout.buffer.write(body if head.split()[1] == b"200" else b"")
"""
"""A script that sends one HTTP request to the daemon's socket. `yrnode status` would take a second of CPU time."""


def stop_daemon(host: Shell, lock: Path, timeout_s: float) -> None:
    """Stop the daemon that holds this lock, if there is one. Raises CommandFailed if it remains."""
    pid = host.connection.call(agent.find_daemon, lock)
    if not pid:
        return
    host.query("sh", "-c", f"kill -TERM {pid}")
    deadline = time.monotonic() + timeout_s
    while host.connection.call(agent.is_locked, lock):
        if time.monotonic() > deadline:
            raise CommandFailed(f"yrnode still runs after {format_time_span(timeout_s)}; see yrnode status there")
        time.sleep(POLL_PERIOD_S)


class DeployedNode:
    """One node during a deployment: its host, the files that it gets, and its daemon."""

    inspection: Inspection

    def __init__(self, machine: StagedMachine, cluster: Cluster) -> None:
        self.name = machine.name
        self.machine = machine
        self.successor: StagedMachine | None = None
        """The host as prepared for its new container, if the present container has to be replaced."""
        self.is_interrupted = False
        """Whether an earlier run has begun to replace the node's container."""
        self._has_new_daemon = False
        self.new_files: dict[Path, File] = {}
        self.present_files: set[Path] = set()
        self.status: StatusJson | None = None
        """The daemon's status as it was last read."""
        self._cluster = cluster
        self._call = machine.connection.call
        self._own = get_node_directories(cluster, self.name)
        self.is_secured = False
        """Whether the cluster is secured after this deployment."""
        self.is_filtered = True
        """The cluster's `Revision.is_filtered` after this deployment."""
        self.has_systemd = False
        self.lacks_unit = False
        """Whether its container runs without the systemd unit, as after `docker start`."""

    @property
    def is_running(self) -> bool:
        return bool(self.inspection.daemon)

    @property
    def needs_upgrade(self) -> bool:
        if self._has_new_daemon or not self.is_running:
            return False
        return self.machine.homes[YRNODE] not in Path(self.inspection.daemon[0]).parents

    @property
    def needs_securing(self) -> bool:
        """Whether the node has run without the defaults that the cluster is to have."""
        revision = self.inspection.revision
        return self.is_secured and revision is not None and not revision.is_secured

    @property
    def container(self) -> Container:
        """The node's container. Use this only for a node that has one."""
        return cast("Container", self.machine.container)

    def prepare(self) -> None:
        """Stage the node's programs except the datasystem, and refuse a host that cannot be managed."""
        machine = self.machine
        machine.prepare(list_node_paths(self._cluster, self.name, self.new_files))
        self.has_systemd = machine.host.has_systemd()
        if machine.container:
            self._prepare_container()
        elif self.has_systemd:
            self._reject_foreign_unit()
        if machine.host.list_existing(COMMAND) and not self._call(agent.read_link, COMMAND):
            raise CommandFailed(f"its {COMMAND} is a file, which a link would replace; rename it")

    def _reject_foreign_unit(self) -> None:
        unit = self.machine.host.run("systemctl", "show", "-p", "ExecStart", "-p", "KillMode", UNIT)
        if "path=" in unit and not (f"path={COMMAND} " in unit and "KillMode=process" in unit):
            raise CommandFailed(f"its {UNIT} needs ExecStart={COMMAND} and KillMode=process; correct or remove it")

    def _prepare_container(self) -> None:
        found = self.container.found
        self.is_interrupted = bool(found.replaced)
        self.lacks_unit = self.has_systemd and bool(found.active) and not has_active_unit(self.container.runtime)
        if not (found.active or found.replaced) and self._call(agent.is_locked, self._own.state_dir / LOCK_FILE):
            raise CommandFailed(
                "yrnode runs there without a container; stop and disable it, or deploy without an image"
            )
        if self.container.is_outdated:
            self.successor = self.machine
            if found.active:
                self.machine = self.machine.prepare_other(self.container.enter_running())
        if found.active and found.replaced:
            # The interrupted run may have started it a moment ago.
            self._wait_for_container()

    def read_files(self, *paths: Path) -> dict[Path, bytes]:
        contents = zip(paths, self._call(agent.read, *paths), strict=True)
        return {path: bytes.fromhex(content) for path, content in contents if content is not None}

    def prepare_inspection(self, text: str, *, is_quick: bool, is_trial: bool) -> InspectionRequest:
        """Copy the node's new files to the stage, and return the request for checking the host with them."""
        machine = self.machine
        staged = {path: machine.put(f"files{path}", new.content, new.mode) for path, new in self.new_files.items()}
        is_in_image = bool(machine.container)
        return InspectionRequest(
            text,
            self.name,
            staged,
            machine.programs_for_checks,
            is_in_image,
            is_quick,
            is_trial=is_trial,
            driver=machine.read_driver(),
            is_secured=self.is_secured,
            is_filtered=self.is_filtered,
        )

    def inspect(self, text: str, *, is_quick: bool, is_trial: bool) -> None:
        request = self.prepare_inspection(text, is_quick=is_quick, is_trial=is_trial)
        machine = self.successor or self.machine
        if machine.container and machine.container.moves:
            is_beside = bool(self.container.found.active or self.container.found.replaced)
            request = replace(
                request,
                programs=machine.programs_for_checks,
                is_beside_daemon=is_beside,
                driver=machine.read_driver(),
            )
        self.inspection = machine.call(inspect_node, request)
        self.inspection.findings.extend(self._check_mounts())
        if machine is not self.machine:
            daemon = self.machine.call(read_daemon_command, self._own.state_dir)
            self.inspection = replace(self.inspection, daemon=daemon)
        if self.is_running:
            status = self.wait_for_daemon()
            self.is_interrupted |= bool(machine.container) and is_drained_by_deploy(status)
            revision = self.inspection.revision
            if self.successor and revision and not any(target["pending"] for target in status["config"]["targets"]):
                self.container.drop_unused_models([revision.text, text])
                clusters = (parse_for_host(revision.text, is_stored=True), self._cluster)
                paths = [list_node_paths(cluster, self.name) for cluster in clusters if self.name in cluster.nodes]
                self.container.drop_unused_parents(paths)
            if self.successor and status["ready"]:
                self.inspection.findings.extend(self._check_stored_revision(self.successor, request))

    def _check_mounts(self) -> Iterator[Finding]:
        missing = self.inspection.missing_paths
        for path in self.machine.host.list_existing(*missing):
            message = f"{missing[path]} refers to {path}, which exists on the host but not in the container"
            yield Finding.warning("mounts", message, "", "add it or its directory to deploy.mounts")
        if self.machine.container and not self.container.moves and (stale := self.describe_stale_mounts()):
            yield Finding.warning("mounts", stale)

    def describe_stale_mounts(self, *, must_be_used: bool = False) -> str:
        """Describe the mounted files that the host has replaced since the container started, or return "".

        With `must_be_used`, they count only if the current revision uses one of them.
        """
        runtime = self.container.runtime.name
        stale, is_used, _ = self._call(describe_stale_mounts, runtime, CURRENT, self.machine.python)
        return stale if is_used or not must_be_used else ""

    def _check_stored_revision(self, successor: StagedMachine, request: InspectionRequest) -> list[Finding]:
        """Return a blocker for each reason why the running revision would not start in the new container.

        The container starts with that revision, because the file is applied only after the last replacement.
        """
        revision = self.inspection.revision
        if revision is None or not differ_beyond_deploy(revision, request.text):
            return []
        stored = replace(request, text=revision.text, is_stored=True, is_filtered=revision.is_filtered)
        try:
            found = successor.call(inspect_node, stored).findings
            known = {finding.message for finding in self.inspection.findings}
            problems = [f.message for f in found if f.severity is Severity.BLOCKER and f.message not in known]
        except ProgramFailed as e:
            problems = [str(e)]
        subject = f"it starts with the running revision {revision.number}, which fails there"
        advice = "first deploy a file that works in both containers, or stop the containers of all hosts"
        return [Finding.blocker("new container", f"{subject}: {problem}", "", advice) for problem in problems]

    def inspect_unchanged(self) -> Inspection | None:
        """Check the host with the revision, the files and the container that it has now."""
        if (revision := self.inspection.revision) is None:
            return None
        request = InspectionRequest(revision.text, self.name, {}, {}, bool(self.machine.container), is_quick=True)
        request = replace(request, is_stored=True, is_secured=revision.is_secured, is_filtered=revision.is_filtered)
        return self.machine.call(inspect_node, request)

    def read_version(self) -> str:
        """Return the yrnode version of the daemon, or else of the installed command. It is empty if there is none."""
        if self.status:
            return self.status["version"]
        command = INSTALLED_COMMAND if self.machine.container else COMMAND
        return (self.machine.shell.query("env", command, "--version") or "").removeprefix("yrnode ")

    def list_outdated_processes(self) -> list[str]:
        """List the components that must restart before the daemon is upgraded."""
        if self.status is None or self.status["version"] == __version__:
            return []
        components = self.status["components"].items()
        running = [RunningComponent(name, each["instance"], each["pid"]) for name, each in components if each["pid"]]
        return self.machine.call(find_outdated_processes, NodeProcesses(self._own, running))

    def read_status(self, query: str = "") -> StatusJson | None:
        """Return the daemon's status, or None if it does not respond.

        Raises CommandFailed for an unsupported version, whose status may lack any other key.
        """
        status: StatusJson | None = self.request_daemon(f"GET /status{query}")
        if status and (problem := describe_unsupported(status["version"])):
            raise CommandFailed(problem)
        self.status = status
        return self.status

    def request_daemon(self, request: str, body: str = "") -> Any:
        """Send an HTTP request such as `GET /status` to the daemon.

        Return the response's JSON, or None after an error.
        """
        socket = self._own.run_dir / CONTROL_SOCKET
        text = self.machine.shell.query(self.machine.python, "-ISc", _REQUEST_DAEMON, socket, request, body)
        return json.loads(text) if text else None

    def wait_for_status(
        self, condition: Callable[[StatusJson], object], timeout_s: float, explain: Callable[[], str]
    ) -> StatusJson:
        wait = StartWait(timeout_s)
        while not ((status := self.read_status()) and condition(status)):
            if wait.is_over([status]):
                raise CommandFailed(explain() if status else self._describe_silence())
            time.sleep(POLL_PERIOD_S)
        return status

    def wait_for_daemon(self) -> StatusJson:
        return self.wait_for_status(bool, DAEMON_TIMEOUT_S, self._describe_silence)

    def run_yrnode(self, *arguments: object, on_line: Callable[[str], None] | None = None) -> str:
        """Run a yrnode command on the node, and return its output.

        There is no timeout, because the commands have their own, and exit when the deployment loses its lease.
        """
        command = ("yrnode.cli.leased_command", self.machine.connection.lease_path)
        python = ("env", build_operator_assignment(), self.machine.python, "-I")
        argv = (*python, "-m", *command, *arguments, "--node", self.name)
        try:
            return self.machine.shell.run(*argv, timeout_s=float("inf"), on_line=on_line)
        except CommandFailed as e:
            raise type(e)(str(e).replace(f"{self.machine.stage}/", "")) from None

    def write_files(self, *paths: Path) -> None:
        for path in paths:
            if new := self.new_files.pop(path, None):
                is_mounted = self.machine.container and self.container.has_mount_at(path)
                self._call(agent.overwrite if is_mounted else agent.write, path, new.mode, data=new.content)

    def add_missing_unit(self) -> None:
        """Install and start the systemd unit for a container that runs without it. The container is not restarted."""
        if self.lacks_unit:
            install_unit(self.container.runtime)
            self.machine.host.run("systemctl", "start", UNIT)

    def create_users(self) -> bool:
        """Create the system users of the components on a new host, and return whether any were created.

        A node that has already run keeps the users of its components.
        """
        if self.machine.container or self.inspection.revision:
            return False
        return bool(self.machine.host.run_setup("id yrnode-router >/dev/null || { create_users; echo created; }"))

    def start(self) -> None:
        try:
            self._launch()
        except CommandFailed:
            # It would try for ever. A node that has run may have components, which a stop would end.
            if self.has_systemd and not self.inspection.revision:
                self.machine.host.query("systemctl", "disable", "--now", UNIT)
            if self.machine.container and not self.inspection.revision:
                self.machine.host.query(self.container.runtime.name, "stop", CURRENT)
            raise

    def _launch(self) -> None:
        if self.machine.container:
            self.start_container()
            self.container.keep_replaced()
            return
        self._activate()
        if self.has_systemd:
            self.machine.host.run("systemctl", "enable", "--now", UNIT)
        else:
            self._replace_daemon(_BACKGROUND_COMMAND, by_systemd=False)
        self.wait_for_daemon()

    def start_container(self) -> None:
        """Start the container that the node should have. An outdated one is stopped and kept for a rollback."""
        self.machine = machine = self.successor or self.machine
        machine.shell = self.container.enter_running()
        machine.keep_staged()
        self._install_command()
        links = [*machine.list_link_commands(), machine.format_activation()]
        self.container.carry_out(self.container.moves, self._own.run_dir, before_start=links)
        self._wait_for_container()
        self._has_new_daemon = True

    def return_to_old_container(self) -> None:
        self.container.carry_out(list_return_moves(self.container.runtime.read_containers()), self._own.run_dir)
        self.machine = self.machine.prepare_other(self.container.enter_running())
        self._wait_for_container()

    def _wait_for_container(self) -> None:
        deadline = time.monotonic() + DAEMON_TIMEOUT_S
        while not self.read_status():
            self.container.reject_exit()
            if time.monotonic() > deadline:
                raise CommandFailed(self._describe_silence())
            time.sleep(POLL_PERIOD_S)

    def stop(self, timeout_s: float) -> None:
        """Stop the daemon, which stops its components in order."""
        host = self.machine.host
        if self._is_unit_active():
            host.run("systemctl", "stop", UNIT, timeout_s=timeout_s)
        elif self.machine.container:
            host.run(self.container.runtime.name, "stop", CURRENT, timeout_s=timeout_s)
        stop_daemon(host, self._own.state_dir / LOCK_FILE, timeout_s)

    def upgrade(self) -> None:
        """Restart the daemon with this version, while its components keep running.

        If the new daemon does not start, the previous one runs again.
        """
        by_systemd = self._is_unit_active()
        links = {path: self._call(agent.read_link, path) for path in (VERSION_LINK, COMMAND)}
        self._activate()
        try:
            self.restart_daemon()
        except CommandFailed as e:
            for path in filter(links.get, links):
                self._call(agent.link, path, links[path])
            self._replace_daemon(self.inspection.daemon, by_systemd=by_systemd)
            raise CommandFailed(f"{e}; the previous version was started again") from None

    def restart_daemon(self) -> StatusJson:
        """Restart the daemon with the installed version, and return its status. The components keep running."""
        before = self.wait_for_daemon()["started_at"]
        command = self.inspection.daemon or _BACKGROUND_COMMAND
        self._replace_daemon([str(COMMAND), *command[command.index("run") :]], by_systemd=self._is_unit_active())
        return self.wait_for_status(
            lambda status: status["started_at"] != before and status["version"] == __version__,
            DAEMON_TIMEOUT_S,
            lambda: "the previous daemon still runs, or another program has started it again",
        )

    def _is_unit_active(self) -> bool:
        return self.has_systemd and self.machine.host.query("systemctl", "is-active", UNIT) is not None

    def _activate(self) -> None:
        self.machine.host.run("sh", "-ec", self.machine.format_activation())
        self._install_command()

    def _install_command(self) -> None:
        machine = self.machine
        if machine.container:
            script = build_host_command(self.container.runtime.name, CURRENT, self._call(agent.get_python))
            self._call(agent.write, COMMAND_SCRIPT, 0o755, data=script)
            manager = "systemctl" if self.has_systemd else self.container.runtime.name
            self._call(agent.write, START_COMMAND_FILE, PUBLIC, data=f"{manager} start {CURRENT}".encode())
        self._call(agent.link, COMMAND, COMMAND_SCRIPT if machine.container else INSTALLED_COMMAND)
        if self.has_systemd and not machine.container:
            self._call(
                agent.write,
                f"/usr/lib/systemd/system/{UNIT}",
                PUBLIC,
                data=(find_shipped("systemd") / UNIT).read_bytes(),
            )
            machine.host.run("systemctl", "daemon-reload")

    def _replace_daemon(self, argv: list[str], *, by_systemd: bool) -> None:
        machine = self.machine
        if machine.container:
            # After `docker kill`, Docker would no longer restart the container.
            machine.shell.run("sh", "-c", "kill -USR1 1")
        elif by_systemd:
            machine.host.run("systemctl", "restart", UNIT)
        else:
            lock = self._own.state_dir / LOCK_FILE
            self._call(agent.start_daemon, argv, self.inspection.env, self.inspection.working_dir, self._log, lock)

    @property
    def _log(self) -> Path:
        return self._own.log_dir / "yrnode.log"

    def _describe_silence(self) -> str:
        log = "journalctl -u yrnode" if self.has_systemd else str(self._log)
        if found := self.machine.container:
            log = f"{found.runtime.name} logs {CURRENT}"
        return f"yrnode does not respond; see {log} there"
