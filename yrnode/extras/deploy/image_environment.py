"""Read the variables that the entry point of an image gives its command.

yrnode stays the first process of its container, and gets them as options. So `docker exec` has them too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from yrnode.extras.deploy.container_state import ContainerSpec
from yrnode.extras.deploy.run_options import NO_LABELS, list_volumes
from yrnode.extras.deploy.runtime import LABEL, Runtime
from yrnode.model.errors import CommandFailed
from yrnode.programs.base.spec.environment import PASSED_NAMES_VARIABLE

TIMEOUT_S = 120.0
"""The script of CANN's library ATB may import torch."""
_NAME = "yrnode-environment"
_MARK = "yrnode-variables:"
_PRINT_VARIABLES = f"""
if [ -f ~/.bashrc ]; then
    path=$(bash -ic 'printf %s "$LD_LIBRARY_PATH" >&3' 3>&1 >/dev/null 2>&1)
    [ -z "$path" ] || export LD_LIBRARY_PATH="$path"
fi
printf {_MARK}; env -0
"""
"""The official image adds Mooncake's libraries to the path only in `.bashrc`."""
_NOT_PASSED = re.compile(r"_|SHLVL|(OLD)?PWD|HOSTNAME|TERM|container|(?i:\w+_proxy)|(YRNODE|ETCD|ETCDCTL)_.*|.*\W.*")
_USED_OPTIONS = ("--env", "--volume", "--mount=", "--ulimit=", "--user=", "--workdir=", "--security-opt=", "--cgroup")


@dataclass(frozen=True)
class ImageEnvironment:
    """`options`: for `docker run`. `warning`: what the entry point could not provide."""

    options: list[str] = field(default_factory=list)
    warning: str = ""


def read_image_environment(runtime: Runtime, spec: ContainerSpec) -> ImageEnvironment:
    plain = _read_variables(runtime, spec, "--entrypoint=sh", spec.image_id, "-c", f"printf {_MARK}; env -0")
    try:
        entered = _read_variables(runtime, spec, spec.image_id, "sh", "-c", _PRINT_VARIABLES)
    except CommandFailed as e:
        warning = (
            f"the entry point of {spec.image} has failed to run a command ({e}); name its scripts under env_from"
        )
        return ImageEnvironment(format_variables(plain, plain), warning)
    empty = ", ".join(name for name, value in entered.items() if not value.strip() and name not in plain)
    warning = (
        f"without NPUs and network, the entry point of {spec.image} leaves {empty} empty; correct that under env"
    )
    return ImageEnvironment(format_variables(plain, entered), warning if empty else "")


def format_variables(plain: Mapping[str, str], entered: Mapping[str, str]) -> list[str]:
    """Return the options for the variables of the entry point. `plain`: those that a container has without it."""
    names = sorted(name for name in entered if not _NOT_PASSED.fullmatch(name))
    changed = (f"--env={name}={entered[name]}" for name in names if plain.get(name) != entered[name])
    return [*changed, f"--env={PASSED_NAMES_VARIABLE}={' '.join(names)}"]


def _read_variables(runtime: Runtime, spec: ContainerSpec, *command: str) -> dict[str, str]:
    """The container has no NPU and no network, because an entry point may start a server of its own."""
    options = [f"--name={_NAME}", f"--label={LABEL}={spec.image}", "--net=none", "--pids-limit=-1", NO_LABELS]
    options += list_volumes(replace(spec, directories=()))
    options += (option for option in spec.options if option.startswith(_USED_OPTIONS))
    runtime.remove(_NAME)
    try:
        output = runtime.host.run(runtime.name, "run", "--rm", *options, *command, timeout_s=TIMEOUT_S)
    except CommandFailed:
        runtime.host.query(runtime.name, "stop", _NAME)
        raise
    *entries, _ = output.rpartition(_MARK)[2].split("\0")
    if not entries:
        raise CommandFailed("it ignores its arguments")
    return {name: value for name, _, value in (entry.partition("=") for entry in entries)}
