"""The container of a node: an unchanged image, with yrnode, the driver and the user's files mounted into it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.config.own_image import IMAGE_ID_VARIABLE, IMAGE_VARIABLE
from yrnode.config.paths import COMMAND_SCRIPT, INSTALL_DIR, INSTALLED_COMMAND
from yrnode.deploy.agent import agent
from yrnode.deploy.agent.host_facts import describe_paths
from yrnode.deploy.containers import container_state as states
from yrnode.deploy.containers.container_script import ContainerScript
from yrnode.deploy.containers.container_state import (
    CURRENT,
    PREVIOUS,
    REPLACED,
    ContainerRequest,
    ContainerSpec,
    Goal,
    HostContainers,
    Move,
)
from yrnode.deploy.containers.container_unit import install_unit
from yrnode.deploy.containers.image_environment import ImageEnvironment, read_image_environment
from yrnode.deploy.containers.mounts import CONFIG_DIR, HostPath, MountChoice, NodePaths
from yrnode.deploy.containers.run_options import (
    DEVICES,
    HOST_FILES,
    list_needed_devices,
    list_run_options,
    remove_npus,
)
from yrnode.deploy.containers.runtime import RUNTIMES, Runtime, format_labels
from yrnode.deploy.ssh.shell import Shell
from yrnode.model.errors import CommandFailed

_LIST_EXISTING = 'for path; do [ ! -e "$path" ] || printf "%s\\n" "$path"; done'
_FILE_OPTION = re.compile(r"--(volume|volumes-from|mount|workdir|user)=|-[wu]")


@dataclass
class Container:
    """The container that a node should have (`goal`), and the operations that get its host there.

    `found` has the host's containers at the beginning of this run.
    """

    runtime: Runtime
    found: HostContainers
    goal: Goal
    keeps_image: bool = False
    """Whether the present container's image stays, because none is requested or the host lacks the requested tag."""
    _environment: ImageEnvironment | None = None

    @property
    def spec(self) -> ContainerSpec:
        return self.goal.spec

    @property
    def moves(self) -> list[Move]:
        return states.list_moves(self.found, self.goal)

    @property
    def is_outdated(self) -> bool:
        return self.found.latest is not None and not states.fits(self.found.current, self.goal)

    @property
    def changes_image(self) -> bool:
        found = filter(None, (self.found.current, self.found.replaced))
        return any(each.spec.image_id != self.spec.image_id for each in found)

    @property
    def environment(self) -> ImageEnvironment:
        # Before Python 3.12, `cached_property` would let all hosts wait for one lock.
        if self._environment is None:
            self._environment = read_image_environment(self.runtime, self._select_existing())
        return self._environment

    def enter_running(self) -> Shell:
        return Shell(self.runtime.host.connection, (self.runtime.name, "exec", CURRENT, "env"))

    def enter_temporary(self) -> Shell:
        """Return a shell that runs each command in a throwaway container, like the node's but without NPUs."""
        options = remove_npus(self._list_options(self._select_existing()))
        image = self.runtime.get_reference(self.spec)
        prefix = (self.runtime.name, "run", "--rm", *options, "--entrypoint=env", image)
        return Shell(self.runtime.host.connection, prefix, is_temporary=True)

    def enter_present(self) -> Shell:
        """Return a shell in the container that the host has now, or in a throwaway one like it if that is stopped."""
        present = self.found.replaced or self.found.current
        if present is None or present is self.found.active:
            return self.enter_running()
        return Container(self.runtime, self.found, Goal(present.spec)).enter_temporary()

    def use_paths(self, request: ContainerRequest, paths: NodePaths) -> None:
        self.goal = _build_goal(self.runtime, self.spec, request, paths, self.found)

    def _select_existing(self) -> ContainerSpec:
        """Return the spec without the mounts that the host lacks, because Docker would create those paths."""
        find = self.runtime.host.list_existing
        return replace(
            self.spec, files=tuple(find(*self.spec.files)), directories=tuple(find(*self.spec.directories))
        )

    def _list_options(self, spec: ContainerSpec) -> list[str]:
        devices = self.runtime.host.connection.call(agent.find, *DEVICES)
        image = (
            f"--env={IMAGE_VARIABLE}={spec.image}",
            f"--env={IMAGE_ID_VARIABLE}={states.shorten_id(spec.image_id)}",
        )
        return [*list_run_options(spec, devices), *self.environment.options, *image]

    def drop_unused_models(self, texts: Sequence[str]) -> None:
        """Keep a new container from inheriting the mounts of models that none of these cluster files names."""
        unnamed = [path for path in self.spec.files if not any(path in text for text in texts)]
        unused = {path for path in unnamed if self.runtime.host.list_existing(f"{path}/config.json")}
        unused -= {CONFIG_DIR, *self.goal.needed}
        files = tuple(path for path in self.spec.files if path not in unused)
        self.goal = replace(self.goal, spec=replace(self.spec, files=files))

    def drop_unused_parents(self, revisions: Sequence[NodePaths]) -> None:
        """Keep a new container from inheriting a directory that was mounted for a file that is now unused."""
        named = [path for paths in revisions for path in (*paths.needed, *paths.optional)]
        described = self.runtime.host.connection.call(describe_paths, *named)
        used = [*named, *(parent for fields in described.values() for parent in fields["parents"])]
        used += (path for paths in revisions for path in paths.mentioned)
        kept = tuple(parent for parent in self.spec.parents if any(states.is_below(path, [parent]) for path in used))
        files = tuple(path for path in self.spec.files if path in kept or path not in self.spec.parents)
        self.goal = replace(self.goal, spec=replace(self.spec, files=files, parents=kept))

    def has_mount_at(self, path: Path) -> bool:
        """Whether the running container mounts exactly this path."""
        found = self.found.active
        return found is not None and str(path) in (*found.spec.files, *states.list_mount_targets(found.spec.options))

    def can_return(self) -> bool:
        return bool(self.runtime.inspect("container", REPLACED))

    def carry_out(self, moves: Sequence[Move], run_dir: Path, before_start: Sequence[str] = ()) -> None:
        """Run the moves as one script on the host.

        `before_start` has shell commands for the time when no container runs.
        """
        if self.runtime.has_systemd:
            install_unit(self.runtime)
        arguments = self._list_create_arguments(run_dir) if Move.CREATE in moves else ()
        script = ContainerScript(self.runtime, self.spec.directories, arguments, before_start)
        self.runtime.change(script.list_commands(moves))

    def keep_replaced(self) -> bool:
        """Rename `yrnode-replaced` to `yrnode-previous`, which completes a replacement. Return whether it existed."""
        if not self.can_return():
            return False
        self.runtime.change(ContainerScript(self.runtime, self.spec.directories).keep_as_previous(REPLACED))
        return True

    def _list_create_arguments(self, run_dir: Path) -> list[str]:
        runtime = self.runtime
        # The script creates the directories.
        spec = replace(self._select_existing(), directories=self.spec.directories)
        options = [f"--name={CURRENT}", *format_labels(spec), f"--restart={runtime.restart_policy}"]
        options += ["--stop-timeout=300", f"--tmpfs={run_dir}:exec,mode=711", *self._list_options(spec)]
        # The tag may have moved since the image was checked.
        image = spec.image if runtime.find_image_id(spec.image) == spec.image_id else spec.image_id
        return [*options, f"--entrypoint={INSTALLED_COMMAND}", image, "run", "--init"]

    def reject_exit(self) -> None:
        """Raise CommandFailed if the container has exited since its start."""
        found = self.runtime.read_container(CURRENT)
        if found is None or not found.is_running or found.restarts:
            raise CommandFailed(f"its container exited: {self.runtime.read_last_output(CURRENT)}")


def find_container(host: Shell, request: ContainerRequest, paths: NodePaths) -> Container | None:
    """Choose the runtime and the container that a host should have, or return None if its node runs without one.

    Without an image in the request, an existing container keeps its own.
    """
    # Even a query changes files of a runtime, or may hang.
    is_needed = request.image or host.list_existing(COMMAND_SCRIPT)
    runtimes = [Runtime(host, name) for name in RUNTIMES if is_needed and host.connection.call(agent.which, name)]
    candidates = [(runtime, runtime.read_containers()) for runtime in runtimes]
    candidates = [(runtime, found) for runtime, found in candidates if found.latest] or candidates
    for runtime, found in candidates:
        if image_id := request.image and runtime.find_image_id(request.image):
            image = ContainerSpec(request.image, image_id)
        elif found.latest and request.image in ("", found.latest.spec.image):
            image = ContainerSpec(found.latest.spec.image, found.latest.spec.image_id)
        else:
            continue
        return Container(runtime, found, _build_goal(runtime, image, request, paths, found), keeps_image=not image_id)
    # A runtime that does not answer seems to have no container and no image.
    answering = [runtime.name for runtime, _ in candidates if host.query(runtime.name, "ps", "-q") is not None]
    if candidates and not answering:
        raise CommandFailed(f"{candidates[0][0].name} does not respond; start it there")
    if request.image and not candidates:
        raise CommandFailed(f"an image needs one of {', '.join(RUNTIMES)}; install it")
    if request.image:
        name = answering[0]
        raise CommandFailed(f"the image {request.image} is missing; run {name} pull or {name} load there")
    if request.options or request.mounts:
        raise CommandFailed("the options and mounts under deploy need a container; set deploy.image")
    return None


def _build_goal(
    runtime: Runtime, image: ContainerSpec, request: ContainerRequest, paths: NodePaths, found: HostContainers
) -> Goal:
    host = runtime.host
    written, flags = states.choose_options(request, found.latest)
    options = (*written, *flags)
    fixed = (*HOST_FILES, CONFIG_DIR)
    earlier = [path for path in found.latest.spec.files if path not in fixed] if found.latest else []
    described = host.connection.call(describe_paths, *paths.needed, *paths.optional, *earlier)
    on_host = {path: HostPath(**fields) for path, fields in described.items()}
    choice = MountChoice(paths, on_host, earlier, states.list_mount_targets(options))
    directories = (str(INSTALL_DIR), *paths.directories)
    spec = replace(image, options=options, flag_options=flags, directories=directories, number=found.next_number)
    goal = Goal(spec, (*choice.needed, *directories))
    _reject_missing_sources(host, request, found, goal)
    if kept := states.find_fitting(found, goal):
        return replace(goal, spec=replace(spec, files=kept.spec.files, parents=kept.spec.parents))
    mounts = choice.list_mounts(_list_in_image(runtime, spec, choice.list_doubtful_directories()))
    if odd := [path for path in (*mounts, *directories) if ":" in path]:
        raise CommandFailed(f"{odd[0]} cannot be mounted into a container; use a path without a colon")
    inherited = found.latest.spec.parents if found.latest else ()
    parents = tuple(path for path in mounts if path in inherited or (path in choice.parents and path not in earlier))
    return replace(goal, spec=replace(spec, files=tuple(dict.fromkeys([*fixed, *mounts])), parents=parents))


def _reject_missing_sources(host: Shell, request: ContainerRequest, found: HostContainers, goal: Goal) -> None:
    if lost := states.list_revival_obstacles(found, goal):
        raise CommandFailed(
            f"its previous container {PREVIOUS} needs {lost[0]}; restore that path, or remove the container"
        )
    if states.fits(found.active, goal):
        return
    if missing := [device for device in list_needed_devices(goal.spec.options) if not host.list_existing(device)]:
        raise CommandFailed(
            f"the device {missing[0]} is missing; repair it, or remove it from deploy.container_options"
        )
    sources = (mount.partition(":")[0] for mount in request.mounts)
    if missing := [source for source in sources if not host.list_existing(source)]:
        raise CommandFailed(f"{missing[0]} of deploy.mounts is missing; copy it to this host")


def _list_in_image(runtime: Runtime, spec: ContainerSpec, paths: Sequence[str]) -> list[str]:
    """Return those of the paths that the image itself has."""
    if not paths:
        return []
    # The working directory may be in a mount, and another user may not see all paths.
    unmounted = tuple(option for option in spec.options if not _FILE_OPTION.match(option))
    options = remove_npus(list_run_options(ContainerSpec(spec.image, spec.image_id, unmounted), ()))
    command = ("--entrypoint=sh", runtime.get_reference(spec), "-c", _LIST_EXISTING, "sh", *paths)
    return runtime.host.run(runtime.name, "run", "--rm", *options, *command).splitlines()


def copy_with_libraries(host: Shell, program: str, directory: Path) -> None:
    """Copy a program of the host to `directory/bin`, so that it runs in an image of any distribution."""
    name = Path(program).name
    listing = host.query("env", "ldd", program) or ""
    host.run("install", "-D", "-t", directory / "lib", program, *re.findall(r"(/\S+) \(0x", listing))
    loader = re.search(r"/(ld-linux\S+) \(0x", listing)
    prefix = f'"$lib/{loader[1]}" --library-path "$lib" ' if loader else ""
    script = f'#!/bin/sh\nlib=$(dirname "$(readlink -f "$0")")/../lib\nexec {prefix}"$lib/{name}" "$@"\n'
    host.connection.call(agent.write, directory / "bin" / name, 0o755, data=script.encode())
