"""Recognize the other programs that keep running, such as the master of a KV pool, and their ports."""

import os
import re
from collections.abc import Sequence, Set

from yrnode.config import kv_pools
from yrnode.importer.flags import ParsedFlags, parse_host_port, parse_number
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.proxy import find_program_name
from yrnode.importer.script_paths import find_local_file
from yrnode.importer.shell.containers import ENGINES
from yrnode.process.paths import read_text

RAY_HEAD = "ray-head"
RAY_WORKER = "ray-worker"
META_SERVICE = "meta-service"
POOL_SERVICES = {"mooncake-master": None, "mooncake-http-metadata-server": 8080, META_SERVICE: None}
"""The parts of a KV pool, with their default ports. `find_master` has those of a master."""
_DEFAULT_PORTS = {
    **POOL_SERVICES,
    **{RAY_HEAD: 6379, RAY_WORKER: None, "redis-server": 6379, "nats-server": 4222, "prometheus": 9090},
    **dict.fromkeys(("node-exporter", "prometheus-node-exporter"), 9100),
}
_PORT_FLAGS = ("port", "rpc_port", "rpc-port", "http-port", "listen-port")
_LISTEN_FLAGS = ("listen", "listen-address", "web.listen-address", "bind")
_NO_SERVICES = ("vllm", *ENGINES, "systemctl", "service", "ssh", "bash", "sh", "etcd", "dscli")
"""The programs that are not services, because they exit or start a process elsewhere."""


def name_service(argv: Sequence[str]) -> str:
    """Return a name for the cluster file."""
    name = os.path.basename(find_program_name(argv)).removesuffix(".py")
    if name == "ray" and "start" in argv:
        return RAY_HEAD if "--head" in argv else RAY_WORKER
    if kv_pools.find_master_pool(argv) == kv_pools.MEMCACHE:
        return META_SERVICE
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:50] or "service"


def is_service(process: StartedProcess, served_ports: Set[int | None]) -> bool:
    """Whether the process seems to keep running as a service.

    `served_ports`: those of the servers and proxies. A command that names one of them is a client.
    """
    name = name_service(process.argv)
    if name in _NO_SERVICES or process.argv[0].endswith(".sh") or {"--help", "--version"} & set(process.argv):
        return False
    if name in _DEFAULT_PORTS:
        return True
    port = find_port(process)
    return port not in served_ports if port else process.in_background


def is_known_to_keep_running(process: StartedProcess) -> bool:
    return name_service(process.argv) in _DEFAULT_PORTS or find_port(process) is not None


def find_port(process: StartedProcess) -> int | None:
    """Return the port that a service listens on, or None if it has none or it is not known."""
    if master := find_master(process):
        return master.rpc.port if master.rpc else None
    flags = _parse_flags(process.argv)
    ports = [parse_number(flags[flag]) for flag in _PORT_FLAGS if flag in flags]
    ports += filter(None, (parse_host_port(flags.pop_text(flag))[1] for flag in _LISTEN_FLAGS))
    return (ports[0] or None) if ports else _DEFAULT_PORTS.get(name_service(process.argv))


def find_master(process: StartedProcess) -> kv_pools.Master | None:
    """Describe the master of a KV pool, or return None for another process."""
    file = find_settings_file(process)
    files = {process.env[kv_pools.META_VARIABLE]: kv_pools.parse_pool_file(read_text(file))} if file else {}
    return kv_pools.describe_master(process.argv, process.env, files)


def find_settings_file(process: StartedProcess) -> str | None:
    """Find the file that has the port of memcache's MetaService."""
    path = process.env.get(kv_pools.META_VARIABLE)
    return find_local_file(path, process) if path and name_service(process.argv) == META_SERVICE else None


def find_listen_host(process: StartedProcess) -> str:
    flags = _parse_flags(process.argv)
    texts = map(flags.pop_text, ("host", *_LISTEN_FLAGS))
    return parse_host_port(next(filter(None, texts), ""))[0]


def _parse_flags(argv: Sequence[str]) -> ParsedFlags:
    """Parse the flags, also those with one dash, which programs in C++ and Go accept."""
    return ParsedFlags([f"-{word}" if re.match(r"-[a-z]{2}", word) else word for word in argv])
