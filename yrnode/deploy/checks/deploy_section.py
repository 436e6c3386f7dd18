"""Convert the operator's own containers to the `deploy` section of a cluster file, and compare the two. No I/O."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from yrnode.deploy.containers.container_state import ContainerRequest, format_mount, is_below
from yrnode.deploy.containers.derived_options import Json, derive_options
from yrnode.deploy.containers.run_options import HOST_FILES
from yrnode.deploy.hosts.lost_variables import is_setting, redact_variable
from yrnode.model.redaction import Redactor

_NEEDLESS = re.compile(
    r"--(label|workdir)=.*|--init|--user=(root|0)(:root|:0)?|--runtime=oci|--(pid|uts)=private"
    r"|--security-opt=label[:=]disable|--ulimit=nofile=1048576|--ulimit=memlock=-1"
)
"""Matches the options that are not carried over, because yrnode replaces them or they are defaults.

With the old labels, Compose would take the new container for its own.
"""
_FILLED_IN_BY_PODMAN = (
    "--cap-add",
    "--cap-drop",
    "--cgroup-parent",
    "--log-driver",
    "--oom-score-adj",
    "--pids-limit",
    "--security-opt",
    "--ulimit",
)
"""The options for which `podman inspect` shows values even if the operator has chosen none."""
_UNSUITABLE = {
    r"--net=.*": "yrnode uses the host's network, so the file needs the host's ports",
    r"--pid=.*": "yrnode must be the container's first process",
    r"--user=.*": "yrnode runs as root",
    r"--\w+=container:.*": "it depends on another container",
}
_SIZE = re.compile(r"(--(?:shm-size|memory|memory-swap))=(\d+)([kmg]?)b?", re.IGNORECASE)
_UNITS = {"g": 1 << 30, "m": 1 << 20, "k": 1 << 10, "": 1}
_OWN_SHM_BYTES = 16 << 30


@dataclass(frozen=True)
class OldContainer:
    """A container in which the operator runs vLLM without yrnode.

    `options` has those that yrnode's container would lack. Their secrets are not redacted.
    """

    node: str
    image: str
    options: tuple[str, ...]


def list_own_options(container: Json, image: Json) -> tuple[str, ...]:
    """Return the options that the operator has chosen. Both arguments are from `inspect`, of Docker or podman."""
    settings = container.get("HostConfig") or {}
    unchosen = set()
    if command := container["Config"].get("CreateCommand"):
        unchosen = set(_FILLED_IN_BY_PODMAN) - {word.partition("=")[0] for word in command}
    if settings.get("IpcMode") == "host" or (settings.get("ShmSize") or 0) <= _OWN_SHM_BYTES:
        unchosen.add("--shm-size")
    options = [_normalize(each) for each in derive_options(container, image) if each.split("=")[0] not in unchosen]
    if (network := settings.get("NetworkMode") or "host") != "host":
        options.append(f"--net={network}")
    return tuple(sorted(filter(_is_needed, options)))


def _normalize(option: str) -> str:
    """Give an option one spelling, whether it comes from Docker, podman or the cluster file."""
    if size := _SIZE.fullmatch(option):
        count = int(size[2]) * _UNITS[size[3].lower()]
        unit = next(unit for unit, factor in _UNITS.items() if count % factor == 0)
        return f"{size[1]}={count // _UNITS[unit]}{unit}"
    name, _, value = option.partition("=")
    if name == "--ulimit":
        limit = value.removeprefix("RLIMIT_").lower().replace(str(2**64 - 1), "-1")
        return "--ulimit=" + re.sub(r"=(.+):\1$", r"=\1", limit)
    if name == "--device":
        return "--device=" + re.sub(r"^(.+):\1$", r"\1", re.sub(":(rwm)?$", "", value))
    if name in ("--cap-add", "--cap-drop"):
        return f"{name}={value.upper().removeprefix('CAP_')}"
    if name == "--volume":
        return format_mount(value if value.count(":") > 1 else f"{value}:rw")
    return name if value == "true" else option


def _is_needed(option: str) -> bool:
    if variable := re.match(r"--env=([^=]*)=?(.*)", option):
        return is_setting(variable[1], variable[2])
    if mount := re.match(r"--volume=(.+):\1:", option):
        return not is_below(mount[1], HOST_FILES)
    return not _NEEDLESS.fullmatch(option)


def redact_option(option: str) -> str:
    if variable := re.fullmatch(r"--env=([^=]*)=(.*)", option, re.DOTALL):
        return f"--env={variable[1]}={redact_variable(variable[1], variable[2])}"
    # In `/etc/passwd:/etc/passwd`, the second path would look like a password.
    return option if option.startswith("--volume=") else Redactor()(option)


def _explain_omissions(containers: Sequence[OldContainer]) -> dict[str, str]:
    """Return the options that are left out of the `deploy` section, each with the reason."""
    reasons = {}
    for option in dict.fromkeys(option for container in containers for option in container.options):
        nodes = [container.node for container in containers if option in container.options]
        if reason := _explain_unsuitable(option):
            reasons[option] = reason
        elif redact_option(option) != option:
            # Pasted into the file, the asterisks would become the secret.
            reasons[option] = "it may contain a secret"
        elif len(nodes) < len(containers):
            reasons[option] = f"only on {', '.join(dict.fromkeys(nodes))}"
    return reasons


def _explain_unsuitable(option: str) -> str:
    return next((reason for pattern, reason in _UNSUITABLE.items() if re.fullmatch(pattern, option)), "")


def build_section(containers: Sequence[OldContainer]) -> ContainerRequest:
    """Build the `deploy` section from what the old containers have in common, because all nodes share it."""
    image, _ = Counter(container.image for container in containers).most_common(1)[0]
    omitted = _explain_omissions(containers)
    options = []
    mounts = []
    for option in (option for option in containers[0].options if option not in omitted):
        if mount := re.fullmatch(r"--volume=(/[^:]*):(/[^:]*):([^:]*)", option):
            source, target, mode = mount.groups()
            paths = source if source == target else f"{source}:{target}"
            mounts.append(paths if mode == "ro" else f"{paths}:{mode}")
        else:
            options.append(option)
    return ContainerRequest(image, tuple(options), tuple(mounts))


def format_section(containers: Sequence[OldContainer]) -> list[str]:
    """Return the `deploy` section as lines of YAML, with a comment for everything that is left out."""
    section = build_section(containers)
    lines = ["deploy:", f"  image: {json.dumps(section.image)}  # if you have patched the container, commit it"]
    for key, values in (("container_options", section.options), ("mounts", section.mounts)):
        if values:
            lines += [f"  {key}:", *(f"    - {json.dumps(value, ensure_ascii=False)}" for value in values)]
    comments = [f"{each.node} has the image {each.image}" for each in containers if each.image != section.image]
    comments += (f"left out: {redact_option(each)} ({why})" for each, why in _explain_omissions(containers).items())
    return [*lines, *(f"  # {' '.join(comment.split())}" for comment in dict.fromkeys(comments))]


def list_lost_options(containers: Sequence[OldContainer], request: ContainerRequest) -> Iterator[tuple[str, str]]:
    """Yield each node with the options of its old container that its new one would lack.

    Variables are left out, because `check_rank_variables` compares those of the ranks.
    """
    written = (*(request.options or ()), *request.flag_options, *map(format_mount, request.mounts))
    present = set(map(_normalize, written))
    for container in containers:
        compared = (
            each for each in container.options if not (each.startswith("--env=") or _explain_unsuitable(each))
        )
        if lost := [redact_option(option) for option in compared if option not in present]:
            yield container.node, " ".join(lost)
