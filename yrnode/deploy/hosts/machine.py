"""Copy yrnode and its programs to a host, first to its stage and then into the installation.

The stage is a temporary directory on the host, which is removed when the connection ends.
"""

from __future__ import annotations

import copy
import hashlib
import platform
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

from pydantic import TypeAdapter
from pydantic_core import to_json

from yrnode import __version__
from yrnode.config.deploy import DSCLI, get_linked_program
from yrnode.config.paths import INSTALL_DIR, PROGRAMS_DIR, VERSION_LINK
from yrnode.config.programs import ETCD_WHEEL
from yrnode.deploy import on_host
from yrnode.deploy.agent import agent
from yrnode.deploy.containers.container import Container, copy_with_libraries, find_container
from yrnode.deploy.containers.container_state import ContainerRequest
from yrnode.deploy.containers.host_driver import read_driver
from yrnode.deploy.containers.mounts import NodePaths
from yrnode.deploy.hosts.bundles import YRNODE, Bundle, Bundles
from yrnode.deploy.ssh.connection import AgentConnection, get_last_line
from yrnode.deploy.ssh.shell import ProgramFailed, Shell
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.preflight.finding import DriverReport

T = TypeVar("T")
_FIND_PROGRAM = f"""
IFS=:
directories=$PATH:/usr/sbin:/sbin
for directory in $directories; do
    file=$directory/$1
    if [ -f "$file" ] && [ -x "$file" ] && ! grep -qs {ETCD_WHEEL} "$file"; then echo "$file"; break; fi
done
"""
"""A shell script that prints the path of a program in PATH, or in the system's directories, which sudo may leave out.

It skips the etcd of the Python wheel, so an image that has only that one gets the host's too.
"""
MOUNTED_PROGRAMS = ("etcd", "keepalived", "nft")
"""The programs that a container gets from its host if the image lacks them."""
_DESCRIBE_PYTHON = 'YRNODE_PYTHON=$1; python=$(find_python); version_of "$python"; uname -m; echo "$python"'


@dataclass(frozen=True)
class Supplies:
    """The operator's options for all hosts."""

    bundles: Bundles
    python: str = ""
    container: ContainerRequest = field(default_factory=ContainerRequest)
    kept_programs: dict[str, Path] = field(default_factory=dict)
    """The entries of `deploy.programs` that this machine lacks. The hosts keep their copies of them."""
    absent_packages: Path | None = None
    """The directory of `deploy.packages`, if this machine lacks it."""


class StagedMachine:
    """A connected host with a stage: a temporary directory from which new programs run until `install`.

    `name` is that of its node. `target` is the destination for ssh, or empty for this machine.
    """

    def __init__(self, name: str, target: str, supplies: Supplies, *, as_root: bool = True) -> None:
        self.name = name
        self.target = target
        self.supplies = supplies
        self.connection = AgentConnection(target, supplies.python, as_root=as_root)
        self.host = Shell(self.connection)
        self.shell = self.host
        """Runs commands where yrnode runs: in the container if there is one, else on the host."""
        self.container: Container | None = None
        self.platform = Platform("{}.{}".format(*sys.version_info), platform.machine())
        self.stage = INSTALL_DIR / "stage"
        self.homes: dict[str, Path] = {}
        """The directory that each program has after the installation, by the name of its link."""
        self._staged: dict[Path, Path] = {}
        """Maps a directory of `homes` to the directory on the stage that has its content until the installation."""
        self._scripts: dict[Path, Bundle] = {}
        """Maps a directory of `homes` to its bundle, if the installation must rewrite its script's `#!` line."""
        self.own_programs: dict[str, Path] = {}
        """The programs of the host or the image that take the place of an earlier copy."""
        self.datasystem_problem = ""
        """Why the host gets no datasystem although it needs one, and what to do."""
        self.datasystem_warning = ""
        """Why the datasystem of a new host or image is not used."""
        self._driver: DriverReport | None = None

    @property
    def python(self) -> Path:
        return self._locate(YRNODE).with_name("python") if YRNODE in self.homes else Path(sys.executable)

    @property
    def programs(self) -> dict[str, Path]:
        """The present path of each copied program except yrnode: on the stage, or installed."""
        return {name: self._locate(name) for name in self.homes if name != YRNODE}

    @property
    def programs_for_checks(self) -> dict[str, Path]:
        """The paths of the copied programs and of `own_programs`, by name.

        The host checks need them, because they run before the programs are installed.
        """
        return self.programs | self.own_programs

    def _locate(self, name: str) -> Path:
        return self._staged.get(self.homes[name], self.homes[name]) / "bin" / get_linked_program(name)

    def prepare(self, paths: NodePaths) -> None:
        """Choose the host's container, which mounts `paths`, and stage the programs that the host lacks."""
        self.container = found = find_container(self.host, self.supplies.container, paths)
        if found:
            self.shell = found.enter_temporary() if found.moves else found.enter_running()
        python = self._stage_yrnode(self.supplies.python)
        for bundle in self.supplies.bundles.build_programs(self.platform):
            self.stage_bundle(bundle, python, self.platform)
        for name, path in self.supplies.kept_programs.items():
            # A new image may have another Python than the copy. That of the datasystem is compared with the ranks'.
            if name != DSCLI and self.shell.query("env", PROGRAMS_DIR / name, _choose_test_flag(name)) is None:
                raise CommandFailed(f"its copy of {name} does not run, and {path} is not on this machine")
        if found:
            self._copy_host_programs()

    def use_paths(self, paths: NodePaths) -> None:
        """Change the mounts of a prepared machine. `init` knows all paths only when it has drafted the file."""
        if found := self.container:
            found.use_paths(self.supplies.container, paths)
            self.shell = found.enter_temporary() if found.moves else found.enter_running()

    def read_driver(self) -> DriverReport | None:
        """Return the state of the host's NPUs, or None if the checks can read it themselves."""
        if not self.shell.is_temporary:
            return None
        self._driver = self._driver or read_driver(self.connection)
        return self._driver

    def prepare_other(self, shell: Shell) -> StagedMachine:
        """Return this machine with a yrnode for another container, whose Python may differ. They share the stage."""
        other = copy.copy(self)
        other.shell = shell
        other.homes = {}
        other.own_programs = {}
        chosen = self.supplies.python
        python = chosen if chosen and shell.query(chosen, "--version") else ""
        other._stage_yrnode(python)
        return other

    def _stage_yrnode(self, chosen_python: str) -> str:
        """Copy this yrnode to the stage, and return the path of the Python that it uses."""
        version, machine, python = self.shell.run_setup(_DESCRIBE_PYTHON, chosen_python).splitlines()
        self.platform = Platform(version, machine)
        self.stage_bundle(self.supplies.bundles.build_yrnode(self.platform), python, self.platform)
        return python

    def stage_bundle(self, bundle: Bundle, python: str, target: Platform, link: str = "") -> None:
        """Unpack a program on the stage, unless it is already installed.

        `target` is the platform of `python`. `link` is the name by which the daemon finds it, if that is not its own.
        """
        link = link or bundle.name
        if directory := self._reserve(link, f"{bundle.digest} {python}"):
            try:
                self._unpack(bundle, python, target, directory)
                if bundle.entry:
                    self._scripts[self.homes[link]] = bundle
                if link != YRNODE:
                    self._try_program(link)
            except CommandFailed:
                del self._staged[self.homes.pop(link)]
                raise

    def _try_program(self, name: str) -> None:
        try:
            self.shell.run("env", self._locate(name), _choose_test_flag(name))
        except ProgramFailed as e:
            raise CommandFailed(f"the copy of {name} does not run on {self.platform.machine}: {e}") from None

    def _reserve(self, name: str, content: str) -> Path | None:
        """Choose the program's directory by a hash of `content`.

        Return where to unpack it on the stage, or None if it is already installed or staged.
        """
        digest = hashlib.sha256(content.encode()).hexdigest()[:12]
        prefix = f"venvs/{__version__}" if name == YRNODE else f"programs/{get_linked_program(name)}"
        home = self.homes[name] = INSTALL_DIR / f"{prefix}-{digest}"
        if home in self._staged or self.host.list_existing(home):
            return None
        self._staged[home] = self.stage / home.name
        return self._staged[home]

    def _unpack(self, bundle: Bundle, python: str, target: Platform, directory: Path) -> None:
        """Unpack the bundle into `directory`, without pip, which the host may lack."""
        if bundle.entry:
            self.shell.run(python, "-I", "-B", "-m", "venv", "--without-pip", directory)
            packages = directory / f"lib/python{target.python}/site-packages"
            for archive in bundle.files:
                self.connection.call(agent.unzip, packages, data=archive)
        self._write_program(bundle, directory, directory)

    def _write_program(self, bundle: Bundle, directory: Path, home: Path) -> None:
        """Write the bundle's executable or start script to `directory/bin`.

        `home` is where that directory will be.
        """
        program = bundle.files[0]
        if entry := bundle.entry:
            code = f"import sys; from {entry.module} import {entry.attr} as main; sys.exit(main())"
            program = f"#!{home}/bin/python -I\n{code}\n".encode()
        self.connection.call(agent.write, directory / "bin" / bundle.name, 0o755, data=program)

    def _copy_host_programs(self) -> None:
        for name in MOUNTED_PROGRAMS:
            if self.shell.run_setup(_FIND_PROGRAM, name).strip():
                continue
            program = self.host.run("sh", "-c", _FIND_PROGRAM, "sh", name).strip()
            is_needed = program and name not in self.homes and not self.host.list_existing(PROGRAMS_DIR / name)
            if is_needed and (directory := self._reserve(name, self.host.run("sha256sum", program))):
                copy_with_libraries(self.host, program, directory)
                self._try_program(name)

    def put(self, name: str, content: bytes, mode: int = 0o600) -> Path:
        """Write a file in the host's staging directory, and return its path."""
        self.connection.call(agent.write, self.stage / name, mode, data=content)
        return self.stage / name

    def call(self, function: Callable[[Any], T], request: object) -> T:
        """Call a function of `on_host/` with the staged yrnode, on the host or in its container."""
        file = self.put("request.json", to_json(request))
        output = self.shell.run(self.python, "-I", "-m", on_host.__name__, function.__name__, file)
        result: T = TypeAdapter(get_type_hints(function)["return"]).validate_json(get_last_line(output))
        return result

    def list_new_programs(self) -> list[str]:
        links = {name: self.connection.call(agent.read_link, PROGRAMS_DIR / name) for name in self.programs}
        return [name for name, target in links.items() if target != str(self._get_installed(name))]

    def _get_installed(self, name: str) -> Path:
        return self.homes[name] / "bin" / get_linked_program(name)

    def install(self) -> None:
        """Move the staged programs into the installation, and link them. The daemon still has its earlier version."""
        self.keep_staged()
        self.host.run("sh", "-ec", "\n".join(self.list_link_commands()))

    def keep_staged(self) -> None:
        """Move the programs from the stage to their directories. Nothing uses them before they are linked."""
        homes = self._staged.keys() & self.homes.values()
        for home in homes & self._scripts.keys():
            self._write_program(self._scripts[home], self._staged[home], home)
        # A power cut must not leave a directory whose files are not written yet.
        self.host.run("sync", "-f", self.stage)
        for home in homes:
            script = 'mkdir -p "${2%/*}"; mv -T "$1" "$2"; ! command -v restorecon || restorecon -R "$2" || :'
            self.host.run_setup(script, self._staged.pop(home), home)

    def list_link_commands(self) -> list[str]:
        """Return the shell commands that link the copied programs to where the daemon looks for them."""
        links = [_format_link(PROGRAMS_DIR / name, program) for name, program in self.programs.items()]
        return [*links, *(f"rm -f {PROGRAMS_DIR / name}" for name in self.own_programs)]

    def format_activation(self) -> str:
        """Return the shell command that switches the version link, so that the next daemon runs this yrnode."""
        return _format_link(VERSION_LINK, self.homes[YRNODE].relative_to(INSTALL_DIR))


def _format_link(path: Path, target: Path) -> str:
    """Return the shell command that replaces a symlink atomically. Both paths are yrnode's own, so need no quotes."""
    new = path.with_name(f".{path.name}.new")
    return f"mkdir -p {path.parent}; ln -sfn {target} {new}; mv -fT {new} {path}"


def _choose_test_flag(program: str) -> str:
    return "--help" if program == "vllm-router" else "--version"
