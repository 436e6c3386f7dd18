"""Read the environment variables that an image's entry point sets, without keeping that entry point.

yrnode stays the first process of its container, and gets them as `--env` options. So `docker exec` has them too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from yrnode.deploy.containers.container_state import ContainerSpec
from yrnode.deploy.containers.run_options import NO_LABELS, list_volumes, remove_npus
from yrnode.deploy.containers.runtime import LABEL, Runtime
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.spec.environment import PASSED_NAMES_VARIABLE

Variables = Mapping[str, str]
TIMEOUT_S = 120.0
"""How long an entry point may take. The script of CANN's library ATB may import torch."""
_NAME = "yrnode-environment"
_MARK = "yrnode-variables:"
_BASHRC_MARK = "yrnode-bashrc:"
_PRINT_VARIABLES = f"printf {_MARK}; env -0"
_PRINT_WITH_BASHRC = f"""
{_PRINT_VARIABLES}; printf {_BASHRC_MARK}
[ ! -f ~/.bashrc ] || bash -ic 'env -0 >&3' 3>&1 >/dev/null 2>&1 || :
"""
_LIBRARY_PATH = "LD_LIBRARY_PATH"
"""The only variable that is taken from `.bashrc`, because the official image adds Mooncake's libraries only there."""
_BARE_SHELL = re.compile(r"((\S*/)?env )?((\S*/)?(ba|da|a|z)?sh( -\S+)* ?)+")
"""Matches an entry point that is only a shell, and so sets no variables.

An image keeps it from a container that was started with `--entrypoint=bash`.
"""
_NOT_PASSED = re.compile(r"_|SHLVL|(OLD)?PWD|HOSTNAME|TERM|container|(?i:\w+_proxy)|(YRNODE|ETCD|ETCDCTL)_.*|.*\W.*")
_USED_OPTIONS = ("--env", "--volume", "--mount=", "--ulimit=", "--user=", "--workdir=", "--security-opt=", "--cgroup")


@dataclass(frozen=True)
class ImageEnvironment:
    """The variables that an image's entry point sets, as `options` for `docker run`.

    `warning` describes what the entry point could not provide.
    """

    options: list[str] = field(default_factory=list)
    warning: str = ""
    of_bashrc: dict[str, str] = field(default_factory=dict)
    """What `.bashrc` exports. It may hold secrets or one host's settings, so only the library path is passed on."""


def read_image_environment(runtime: Runtime, spec: ContainerSpec) -> ImageEnvironment:
    image = runtime.get_reference(spec)
    without_entry_point = ("--entrypoint=sh", image, "-c")
    entry_point = (runtime.inspect("image", image).get("Config") or {}).get("Entrypoint")
    warning = ""
    if entry_point and not _BARE_SHELL.fullmatch(" ".join(entry_point)):
        plain, _ = _read_variables(runtime, spec, *without_entry_point, _PRINT_VARIABLES)
        try:
            entered, in_shell = _read_variables(runtime, spec, image, "sh", "-c", _PRINT_WITH_BASHRC)
        except CommandFailed as e:
            problem = f"the entry point of {spec.image} failed to run a command ({e})"
            warning = f"{problem}; list its scripts under env_from"
        else:
            return _build_environment(plain, entered, in_shell, _warn_of_empty_variables(spec.image, plain, entered))
    plain, in_shell = _read_variables(runtime, spec, *without_entry_point, _PRINT_WITH_BASHRC)
    return _build_environment(plain, plain, in_shell, warning)


def _build_environment(plain: Variables, entered: Variables, in_shell: Variables, warning: str) -> ImageEnvironment:
    if path := in_shell.get(_LIBRARY_PATH):
        entered = {**entered, _LIBRARY_PATH: path}
    of_bashrc = {name: value for name, value in in_shell.items() if entered.get(name) != value}
    return ImageEnvironment(format_variables(plain, entered), warning, of_bashrc)


def _warn_of_empty_variables(image: str, plain: Variables, entered: Variables) -> str:
    if empty := ", ".join(name for name, value in entered.items() if not value.strip() and name not in plain):
        return f"without NPUs and network, the entry point of {image} leaves {empty} empty; correct that under env"
    return ""


def format_variables(plain: Variables, entered: Variables) -> list[str]:
    """Return the `--env` options for the variables that the entry point sets.

    `entered` has a container's variables with the entry point, and `plain` those without it.
    """
    names = sorted(name for name in entered if not _NOT_PASSED.fullmatch(name))
    changed = (f"--env={name}={entered[name]}" for name in names if plain.get(name) != entered[name])
    return [*changed, f"--env={PASSED_NAMES_VARIABLE}={' '.join(names)}"]


def _read_variables(runtime: Runtime, spec: ContainerSpec, *command: str) -> tuple[Variables, Variables]:
    """Run `command` in a temporary container. Return the variables that it prints, before and after `.bashrc`."""
    # The container has no NPU and no network, because an entry point may start a server of its own.
    options = [f"--name={_NAME}", f"--label={LABEL}={spec.image}", "--net=none", "--pids-limit=-1", NO_LABELS]
    options += list_volumes(replace(spec, directories=()))
    options += (option for option in spec.options if option.startswith(_USED_OPTIONS))
    runtime.remove(_NAME)
    try:
        output = runtime.host.run(runtime.name, "run", "--rm", *remove_npus(options), *command, timeout_s=TIMEOUT_S)
    except CommandFailed:
        runtime.host.query(runtime.name, "stop", _NAME)
        raise
    own, _, in_shell = output.rpartition(_MARK)[2].partition(_BASHRC_MARK)
    if not (variables := parse_variables(own)):
        raise CommandFailed("it ignores its arguments")
    return variables, parse_variables(in_shell)


def parse_variables(text: str) -> dict[str, str]:
    """Parse the output of `env -0`."""
    *entries, _ = text.split("\0")
    return {name: value for name, equals, value in (entry.partition("=") for entry in entries) if equals}
