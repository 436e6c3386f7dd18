"""The container of a node: an unchanged image, with yrnode, the driver and the user's files mounted into it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.paths import DEFAULT_FILE, INSTALL_DIR, INSTALLED_COMMAND
from yrnode.extras.deploy.on_host import agent
from yrnode.extras.deploy.shell import Shell
from yrnode.model.errors import CommandFailed

NAME = "yrnode"
LABEL = "yrnode.image"
COMMAND_SCRIPT = INSTALL_DIR / "in-container"
RUNTIMES = ("docker", "podman", "nerdctl")
DEVICES = ("/dev/davinci[0-9]*", "/dev/davinci_manager", "/dev/devmm_svm", "/dev/hisi_hdc")
HOST_FILES = (
    "/usr/local/Ascend/driver",
    "/usr/local/dcmi",
    "/usr/local/bin/npu-smi",
    "/usr/local/sbin/npu-smi",
    "/etc/ascend_install.info",
    "/etc/hccn.conf",
    "/etc/localtime",
)
# packaging/container/yrnode-container.service has the reasons.
OPTIONS = ("--net=host", "--shm-size=16g", "--pids-limit=-1", "--security-opt=label=disable")
CAPABILITIES = ("SYS_NICE", "IPC_LOCK", "SYS_PTRACE", "NET_ADMIN", "NET_RAW")
"""The last two are for keepalived."""
LIMITS = {"memlock": -1, "nofile": 1048576}


@dataclass(frozen=True)
class Container:
    """`options`: the operator's own."""

    host: Shell
    runtime: str
    image: str
    options: Sequence[str]
    is_running: bool

    def enter(self, files: Iterable[Path] = (), directories: Iterable[Path] = ()) -> Shell:
        """Commands run in the node's container if that runs, and otherwise each in a temporary one."""
        if self.is_running:
            return Shell(self.host.connection, (self.runtime, "exec", NAME, "env"))
        options = self._list_options(files, directories)
        return Shell(self.host.connection, (self.runtime, "run", "--rm", *options, "--entrypoint=env", self.image))

    def start(self, files: Iterable[Path], directories: Sequence[Path], run_dir: Path) -> None:
        """`files` are mounted read-only."""
        self.host.run("mkdir", "-p", "-m", "711", "--", *directories)
        self.stop()
        self._run_on_own("rm")
        restart = "unless-stopped"
        # Podman has no daemon, and a unit starts only the containers with this policy after a reboot.
        if self.runtime == "podman":
            restart = "always"
            self.host.query("env", "systemctl", "enable", "podman-restart.service")
        options = [f"--name={NAME}", f"--label={LABEL}={self.image}", f"--restart={restart}", "--stop-timeout=300"]
        options += [f"--tmpfs={run_dir}:exec,mode=711", *self._list_options(files, directories)]
        self.host.run(
            self.runtime,
            "run",
            "--detach",
            *options,
            f"--entrypoint={INSTALLED_COMMAND}",
            self.image,
            "run",
            "--init",
        )

    def stop(self) -> None:
        self._run_on_own("stop")

    def _run_on_own(self, command: str) -> None:
        """A container with this name but without the label was not created by a deployment."""
        _, image = _inspect(self.host, self.runtime)
        if image:
            self.host.query(self.runtime, command, NAME)

    def _list_options(self, files: Iterable[Path], directories: Iterable[Path]) -> list[str]:
        config_dir = Path(DEFAULT_FILE).parent
        # The image has its own CANN.
        own = (file for file in files if {config_dir, Path("/usr/local/Ascend")}.isdisjoint(file.parents))
        # The files of a snapshot of Hugging Face are links into its repository.
        own = (file.parents[1] if file.parent.name == "snapshots" else file for file in own)
        modes = dict.fromkeys(self.host.list_existing(*HOST_FILES, config_dir, *own), "ro")
        modes |= dict.fromkeys(self.host.list_existing(INSTALL_DIR, *directories), "rw")
        if odd := [path for path in modes if ":" in path]:
            raise CommandFailed(f"{odd[0]} cannot be mounted into a container; use a path without a colon")
        given = " ".join(self.options)
        return [
            *OPTIONS,
            *(f"--cap-add={name}" for name in CAPABILITIES),
            *(f"--ulimit={name}={value}" for name, value in LIMITS.items() if f"{name}=" not in given),
            *(f"--device={device}" for device in self.host.connection.call(agent.find, *DEVICES)),
            *(f"--volume={path}:{path}:{mode}" for path, mode in modes.items()),
            *self.options,
        ]


def _inspect(host: Shell, runtime: str) -> tuple[str, str]:
    """Return the container's status, and the image in its label. Each is empty if it does not exist."""
    template = f'{{{{.State.Status}}}} {{{{index .Config.Labels "{LABEL}"}}}}'
    status, _, image = (host.query(runtime, "container", "inspect", "--format", template, NAME) or "").partition(" ")
    return status, image.removeprefix("<no value>")


def find_container(host: Shell, image: str, options: Sequence[str]) -> Container | None:
    """Without `image`, the container that an earlier deployment has created, if it runs."""
    # Even a query changes files of a runtime, or may hang.
    if not image and not host.list_existing(COMMAND_SCRIPT):
        return None
    runtimes = [name for name in RUNTIMES if host.connection.call(agent.which, name)]
    for runtime in runtimes:
        status, used = _inspect(host, runtime)
        if status:
            removal = f"run yrnode drain there, then {runtime} stop {NAME} and {runtime} rm {NAME}"
            if not used:
                raise CommandFailed(
                    f"its container {NAME} was not created by yrnode deploy; to replace it, {removal}"
                )
            if status == "paused":
                raise CommandFailed(f"its container is paused; run {runtime} unpause {NAME} there")
            # Without `image`, the options of its start would be unknown.
            if status != "running" and not image:
                raise CommandFailed(f"its container is {status}; run {runtime} start {NAME} there, or pass --image")
            if status == "running":
                return Container(host, runtime, used, options, is_running=True)
    if not image:
        return None
    if not runtimes:
        raise CommandFailed(f"--image needs one of {', '.join(RUNTIMES)}; install it")
    for runtime in runtimes:
        if host.query(runtime, "image", "inspect", "--format", "{{.Id}}", image):
            return Container(host, runtime, image, options, is_running=False)
    raise CommandFailed(f"it lacks the image {image}; run {runtimes[0]} pull or {runtimes[0]} load there")


def copy_with_libraries(host: Shell, program: str, directory: Path) -> None:
    """Copy a program of the host to `directory/bin`, so that it runs in an image of any distribution."""
    name = Path(program).name
    listing = host.query("env", "ldd", program) or ""
    host.run("install", "-D", "-t", directory / "lib", program, *re.findall(r"(/\S+) \(0x", listing))
    loader = re.search(r"/(ld-linux\S+) \(0x", listing)
    prefix = f'"$lib/{loader[1]}" --library-path "$lib" ' if loader else ""
    script = f'#!/bin/sh\nlib=$(dirname "$(readlink -f "$0")")/../lib\nexec {prefix}"$lib/{name}" "$@"\n'
    host.connection.call(agent.write, directory / "bin" / name, 0o755, data=script.encode())
