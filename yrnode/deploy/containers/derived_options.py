"""Derive from the output of `inspect` the options with which an operator has created a container. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from fnmatch import fnmatch
from typing import Any

from yrnode.deploy.containers.run_options import CAPABILITIES, DEFAULTS, DEVICES

Json = Mapping[str, Any]
_SETTINGS = {
    "CapAdd": "cap-add",
    "CapDrop": "cap-drop",
    "CgroupParent": "cgroup-parent",
    "CpuPeriod": "cpu-period",
    "CpuQuota": "cpu-quota",
    "CpuShares": "cpu-shares",
    "CpusetCpus": "cpuset-cpus",
    "CpusetMems": "cpuset-mems",
    "DeviceCgroupRules": "device-cgroup-rule",
    "Dns": "dns",
    "DnsOptions": "dns-option",
    "DnsSearch": "dns-search",
    "ExtraHosts": "add-host",
    "GroupAdd": "group-add",
    "Init": "init",
    "IpcMode": "ipc",
    "Memory": "memory",
    "MemorySwap": "memory-swap",
    "OomKillDisable": "oom-kill-disable",
    "OomScoreAdj": "oom-score-adj",
    "PidMode": "pid",
    "PidsLimit": "pids-limit",
    "Privileged": "privileged",
    "ReadonlyRootfs": "read-only",
    "Runtime": "runtime",
    "SecurityOpt": "security-opt",
    "ShmSize": "shm-size",
    "UsernsMode": "userns",
    "UTSMode": "uts",
    "VolumesFrom": "volumes-from",
}
"""Maps a key of Docker's `HostConfig` to the option of `docker run` that sets it."""
_USUAL = {
    *DEFAULTS,
    *(f"--cap-add={prefix}{name}" for name in CAPABILITIES for prefix in ("", "CAP_")),
    f"--shm-size={16 << 30}",
    "--ipc=private",
    "--ipc=shareable",
    "--runtime=runc",
    "--log-driver=json-file",
}


def derive_options(container: Json, image: Json) -> tuple[str, ...]:
    """Return the `docker run` options for a container's settings, except those that each container of yrnode has."""
    return tuple(dict.fromkeys(each for each in _derive_all_options(container, image) if each not in _USUAL))


def _derive_all_options(container: Json, image: Json) -> Iterator[str]:
    yield from _derive_host_options(container.get("HostConfig") or {})
    for mount in container.get("Mounts") or ():
        if mount["Type"] in ("bind", "volume"):
            modes = ["rw" if mount["RW"] else "ro", mount.get("Propagation")]
            mode = ",".join(each for each in modes if each and each != "rprivate")
            yield f"--volume={mount.get('Name') or mount['Source']}:{mount['Destination']}:{mode}"
    config, inherited = container["Config"], image.get("Config") or {}
    yield from (f"--env={each}" for each in config.get("Env") or () if each not in (inherited.get("Env") or ()))
    for key, option in (("User", "user"), ("WorkingDir", "workdir")):
        if config.get(key) and config[key] != inherited.get(key):
            yield f"--{option}={config[key]}"
    for label, value in (config.get("Labels") or {}).items():
        if label not in (inherited.get("Labels") or ()) and not label.startswith(
            ("yrnode.", "nerdctl/", "containerd.")
        ):
            yield f"--label={label}={value}"


def _derive_host_options(settings: Json) -> Iterator[str]:
    for key, option in _SETTINGS.items():
        values = settings.get(key)
        for value in filter(None, values if isinstance(values, list) else [values]):
            yield f"--{option}" if value is True else f"--{option}={value}"
    if nanos := settings.get("NanoCpus"):
        yield f"--cpus={nanos / 1e9:g}"
    for limit in settings.get("Ulimits") or ():
        hard = "" if limit["Hard"] == limit["Soft"] else f":{limit['Hard']}"
        yield f"--ulimit={limit['Name']}={limit['Soft']}{hard}"
    for device in settings.get("Devices") or ():
        if not any(fnmatch(device["PathOnHost"], pattern) for pattern in DEVICES):
            yield f"--device={device['PathOnHost']}:{device['PathInContainer']}:{device['CgroupPermissions']}"
    for path, flags in (settings.get("Tmpfs") or {}).items():
        yield f"--tmpfs={path}:{flags}".removesuffix(":")
    yield from (f"--sysctl={name}={value}" for name, value in (settings.get("Sysctls") or {}).items())
    log = settings.get("LogConfig") or {}
    if log.get("Type"):
        yield f"--log-driver={log['Type']}"
        yield from (f"--log-opt={name}={value}" for name, value in (log.get("Config") or {}).items())
