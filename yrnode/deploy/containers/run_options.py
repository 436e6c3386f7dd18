"""The options of `docker run` that every container of a node gets. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from yrnode.deploy.containers.container_state import ContainerSpec, list_mount_targets

NPU_DEVICES = "/dev/davinci[0-9]*"
DEVICES = (
    NPU_DEVICES,
    "/dev/davinci_manager",
    "/dev/devmm_svm",
    "/dev/hisi_hdc",
    "/dev/ummu",
    "/dev/uburma",
)
HOST_FILES = (
    "/usr/local/Ascend/driver",
    "/usr/local/dcmi",
    "/usr/local/bin/npu-smi",
    "/usr/local/sbin/npu-smi",
    "/etc/ascend_install.info",
    "/etc/hccn.conf",
    "/etc/localtime",
    # Only an Ascend 950 has these.
    "/etc/hccl_rootinfo.json",
    "/etc/hixlep",
    "/lib/route.conf",
    "/usr/bin/urma_admin",
)
"""A new container mounts those that the host has. No container is replaced because it lacks one."""
NO_LABELS = "--security-opt=label=disable"
# packaging/container/yrnode-container.service has the reasons.
DEFAULTS = {
    "--net=host": ("--net=",),
    "--shm-size=16g": ("--shm-size=", "--ipc=host"),
    "--pids-limit=-1": ("--pids-limit=",),
    "--ulimit=memlock=-1": ("--ulimit=memlock=",),
    "--ulimit=nofile=1048576": ("--ulimit=nofile=",),
    NO_LABELS: (NO_LABELS,),
}
"""Maps each default option to the prefixes of the operator's options that replace it.

A runtime may reject both together.
"""
CAPABILITIES = ("SYS_NICE", "IPC_LOCK", "SYS_PTRACE", "NET_ADMIN", "NET_RAW")
"""The Linux capabilities that each container gets. The last two are for the port filter and keepalived."""
DEVICES_VARIABLE = "ASCEND_VISIBLE_DEVICES"
"""The variable by which Ascend Docker Runtime gives NPUs to a container.

That may be the default runtime, and the image or an `--env-file` may set the variable.
"""
_DEVICE_OPTION = re.compile(
    r"--(device|device-cgroup-rule|gpus)=|--runtime=.*ascend|--annotation=cdi\.|--env=ASCEND_VISIBLE_DEVICES(=|$)"
    r"|(--volume=|--mount=(.*,)?(source|src)=)/dev(/?([:,]|$)|/(davinci|devmm_svm|hisi_hdc|ummu|uburma))"
)
_PRIVILEGED = re.compile(r"--privileged(=(1|t|true))?", re.IGNORECASE)
_OTHER_PRIVILEGES = ("--cap-add=ALL", "--security-opt=seccomp=unconfined")
"""The options that replace `--privileged` in a container without NPUs.

Under the seccomp filter of an old Docker, a recent image cannot start a thread.
"""


def list_run_options(spec: ContainerSpec, devices: Iterable[str]) -> list[str]:
    defaults = (own for own, others in DEFAULTS.items() if not any(each.startswith(others) for each in spec.options))
    options = [
        *defaults,
        *(f"--cap-add={name}" for name in CAPABILITIES),
        *(f"--device={device}" for device in devices),
        *list_volumes(spec),
        *spec.options,
    ]
    return list(dict.fromkeys(options))


def remove_npus(options: Iterable[str]) -> list[str]:
    """Return the options without those that give access to NPUs, for a temporary container.

    The driver reserves an NPU for a container that has opened it.
    """
    kept: list[str] = []
    for option in options:
        if _PRIVILEGED.fullmatch(option):
            kept += _OTHER_PRIVILEGES
        elif not _DEVICE_OPTION.match(option):
            kept.append(option)
    return [*dict.fromkeys(kept), f"--env={DEVICES_VARIABLE}="]


def list_needed_devices(options: Iterable[str]) -> list[str]:
    """Return the devices of the host without which a container with these options cannot start."""
    words = list(options)
    if any(map(_PRIVILEGED.fullmatch, words)):
        return []
    return [found[1] for word in words if (found := re.match(r"--device=(/[^:]*)", word))]


def list_given_devices(container: Mapping[str, Any]) -> list[str] | None:
    """Return the host devices that a container was created with, from the output of `inspect`.

    Return None if that does not show them, or if the container gets all devices at each start.
    """
    settings = container.get("HostConfig") or {}
    if settings.get("Privileged"):
        return None
    # Podman's own list lacks a device that the host has lost.
    if command := container["Config"].get("CreateCommand"):
        return list_needed_devices(command)
    devices = settings.get("Devices")
    return None if devices is None else [device["PathOnHost"] for device in devices]


def list_volumes(spec: ContainerSpec) -> list[str]:
    """Return yrnode's own mounts, except where the operator mounts something."""
    modes = dict.fromkeys(spec.files, "ro") | dict.fromkeys(spec.directories, "rw")
    taken = list_mount_targets(spec.options)
    return [f"--volume={path}:{path}:{mode}" for path, mode in modes.items() if path not in taken]
