"""Read `etcd` and `dscli start`. For example, the command

    numactl -N 0 dscli start -t 600 -w --worker_address 10.0.0.1:18481 --shared_memory_size_mb 1024

becomes `datasystem: {start_timeout: 600s, shared_memory: 1024MB, numa: {cpunodebind: 0}}`.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

from yrnode.importer.flags import HostPort, ParsedFlags, format_flag, parse_host_port
from yrnode.importer.model import coordinator, partial_values
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess

_OWN_DIRECTORY = "yrnode keeps it in state_dir"
_WORKER_DIRECTORIES = (
    *("liveness_check_path", "health_check_path", "ready_check_path", "log_dir", "rocksdb_store_dir"),
    *("unix_domain_socket_dir", "monitor_config_file"),
)
_TIMEOUT_FLAGS = ("node_timeout_s", "node_dead_timeout_s")
_DEVICE_IDS = re.compile(r"[0-9]{1,4}(,[0-9]{1,4})*")
_URL_FLAGS = ("advertise-client-urls", "initial-advertise-peer-urls", "listen-client-urls", "listen-peer-urls")
_ETCD_DROPPED = {
    "name": "yrnode names each member after its node",
    "initial-cluster-state": "yrnode knows whether a member is new",
    "initial-cluster-token": "yrnode uses the name of the cluster",
    **dict.fromkeys(("logger", "log-outputs"), "yrnode configures etcd's log"),
}
_NUMA_OPTIONS = {"cpunodebind": "-N", "physcpubind": "-C", "interleave": "-i", "preferred": "-p", "membind": "-m"}
_LONG_OPTIONS = {"-t": "--timeout", "-l": "--localalloc"}
_LONG_OPTIONS |= {short: f"--{name}" for name, short in _NUMA_OPTIONS.items()}


@dataclass
class EtcdCommand:
    """One etcd member."""

    process: StartedProcess
    source: ScriptLine
    program: str
    host: str
    """Its own address; may be unknown."""
    client_port: int | None
    peer_port: int | None
    members: dict[str, str]
    """Address of each member by name."""
    data_dir: str
    args: dict[str, str]


@dataclass
class WorkerCommand:
    """One worker of the datasystem."""

    process: StartedProcess
    source: ScriptLine
    program: str
    host: str
    port: int | None
    etcd: list[HostPort]
    keys: dict[str, Any] = field(default_factory=dict)
    """Keys of `datasystem`, except the ports and `args`."""
    args: dict[str, str] = field(default_factory=dict)
    coordinator_port: int | None = None


@dataclass
class CoordinatorCommand:
    """One coordinator of the datasystem. yrnode starts its own, so only these settings are kept."""

    port: int | None
    timeouts: dict[str, str]
    """Keys of `datasystem`. The coordinator decides with them when a worker is dead."""


def is_etcd_command(words: Sequence[str]) -> bool:
    """Return whether a command starts etcd, unlike `etcd --version`."""
    flags = {word.partition("=")[0].lstrip("-") for word in words[1:] if word.startswith("-")}
    return os.path.basename(words[0]) == "etcd" and bool(flags & {*_URL_FLAGS, "initial-cluster", "data-dir", "name"})


def is_worker_command(words: Sequence[str]) -> bool:
    """Return whether a command is `dscli start`, with or without numactl."""
    return "start" in words and any(os.path.basename(word) == "dscli" for word in words[: words.index("start")])


def parse_etcd_command(process: StartedProcess, notes: ImportNotes) -> EtcdCommand:
    source = process.source
    words = process.argv
    # etcd accepts its flags with one dash, too.
    flags = ParsedFlags([f"-{word}" if re.match(r"-[a-z]", word) else word for word in words[1:]])
    flags.report_unexpected(source, notes)
    client_url, peer_url, client_listen, peer_listen = map(flags.pop_text, _URL_FLAGS)
    client_port = _find_port(source, (client_url, client_listen), notes)
    peer_port = _find_port(source, (peer_url, peer_listen), notes)
    members = (member.partition("=") for member in flags.pop_text("initial-cluster").split(","))
    data_dir = flags.pop_text("data-dir")
    for name in [name for name in flags if name in _ETCD_DROPPED]:
        notes.dropped.add(source, format_flag(name, flags.pop(name)), _ETCD_DROPPED[name])
    for url in (client_listen, peer_listen):
        host = parse_host_port(url)[0]
        if host and host != parse_host_port(client_url)[0]:
            notes.dropped.add(source, url, "etcd listens on the address of its node")
    return EtcdCommand(
        process=process,
        source=source,
        program=words[0],
        host=parse_host_port(client_url or peer_url)[0],
        client_port=client_port,
        peer_port=peer_port,
        members={name: parse_host_port(url)[0] for name, _, url in members if name and url},
        data_dir=data_dir,
        args={name: value if isinstance(value, str) else "true" for name, value in flags.items()},
    )


def _find_port(source: ScriptLine, urls: tuple[str, str], notes: ImportNotes) -> int | None:
    given = [url for url in urls if url]
    ports = [port for url in given if (port := parse_host_port(url.split(",")[0])[1]) is not None]
    if given and not ports:
        reason = "its port is not known, so etcd's default port is used; correct it in the cluster file"
        notes.unresolved.add(source, given[0], reason)
    return ports[0] if ports else None


def parse_coordinator_command(process: StartedProcess) -> CoordinatorCommand:
    flags = ParsedFlags([_normalize_flag(word) for word in process.argv])
    seconds = {name.removesuffix("_s"): flags.pop_number(name) for name in _TIMEOUT_FLAGS}
    timeouts = {key: f"{value}s" for key, value in seconds.items() if value is not None}
    return CoordinatorCommand(_parse_first_port(flags.pop_text("coordinator_address")), timeouts)


def parse_worker_command(process: StartedProcess, notes: ImportNotes) -> WorkerCommand:
    source = process.source
    words = process.argv
    start = words.index("start")
    launcher_options = words[start + 1 :]
    worker_flags: Sequence[str] = ()
    for option in coordinator.WORKER_OPTIONS:
        if option in launcher_options:
            at = launcher_options.index(option)
            worker_flags = launcher_options[at + 1 :]
            launcher_options = launcher_options[:at]
            break
    flags = ParsedFlags([_normalize_flag(word) for word in worker_flags])
    flags.report_unexpected(source, notes)
    host, port = parse_host_port(flags.pop_text("worker_address"))
    worker = WorkerCommand(
        process=process,
        source=source,
        program=next(word for word in words[:start] if os.path.basename(word) == "dscli"),
        host=host,
        port=port,
        etcd=[parse_host_port(part) for part in flags.pop_text("etcd_address").split(",") if part],
    )
    _read_launcher_options(worker, [*process.wrappers, *words[:start], *launcher_options], notes)
    for name, value in flags.items():
        text = value if isinstance(value, str) else "true"
        if name in _WORKER_DIRECTORIES:
            notes.dropped.add(source, format_flag(name, value), _OWN_DIRECTORY)
        elif any(fnmatchcase(f"--{name}", pattern) for pattern in coordinator.FLAGS):
            notes.dropped.add(source, format_flag(name, value), coordinator.REPLACED)
            if name == "coordinator_address":
                worker.coordinator_port = _parse_first_port(text)
        elif name == "ascend_device_ids" and not _DEVICE_IDS.fullmatch(text):
            if text:
                reason = "omitted because it is not a known list of numbers; set datasystem.remote_h2d"
                notes.unresolved.add(source, format_flag(name, value), reason)
        elif not partial_values.is_known(text):
            reason = "omitted because its value is not known; add it to datasystem.args"
            notes.unresolved.add(source, format_flag(name, value), reason)
        else:
            _add_worker_flag(worker, name, text)
    return worker


def _parse_first_port(addresses: str) -> int | None:
    return parse_host_port(addresses.partition(",")[0])[1]


def _normalize_flag(word: str) -> str:
    name, equals, value = word.partition("=")
    return "--" + name[2:].replace("-", "_") + equals + value if name.startswith("--") else word


def _add_worker_flag(worker: WorkerCommand, name: str, value: str) -> None:
    """Use the key of the cluster file for a flag. A value that does not fit the key stays a flag."""
    is_number = re.fullmatch(r"[0-9]{1,12}", value)
    if name == "shared_memory_size_mb" and is_number:
        worker.keys["shared_memory"] = f"{value}MB"
    elif name in _TIMEOUT_FLAGS and is_number:
        worker.keys[name.removesuffix("_s")] = f"{value}s"
    elif name == "enable_huge_tlb" and value.lower() in ("true", "false", "1", "0"):
        worker.keys["huge_pages"] = value.lower() in ("true", "1")
    elif name in coordinator.REMOTE_H2D_FLAGS and _DEVICE_IDS.fullmatch(value):
        worker.keys["remote_h2d"] = [int(device) for device in value.split(",")]
    elif name == "cluster_name":
        worker.keys["cluster_name"] = value
    else:
        worker.args[name] = value


def _read_launcher_options(worker: WorkerCommand, words: list[str], notes: ImportNotes) -> None:
    """Read the options of dscli itself, which stand before `-w`, and those of numactl."""
    rest = [word for word in words if os.path.basename(word) not in ("dscli", "numactl")]
    while rest:
        option, equals, value = rest.pop(0).partition("=")
        option = _LONG_OPTIONS.get(option, option)
        if option == "--localalloc":
            worker.keys.setdefault("numa", {})["localalloc"] = True
            continue
        if not equals and rest and not rest[0].startswith("-"):
            value = rest.pop(0)
        name = option[2:]
        text = f"{option} {value}".strip()
        if option == "--timeout" and re.fullmatch(r"[0-9]{1,6}", value):
            worker.keys["start_timeout"] = f"{value}s"
        elif option in ("-d", "--datasystem_home_dir"):
            notes.dropped.add(worker.source, text, _OWN_DIRECTORY)
        elif option.startswith("--") and name in _NUMA_OPTIONS and partial_values.is_known(value):
            worker.keys.setdefault("numa", {})[name] = value
        else:
            notes.not_read.add(worker.source, text, "the cluster file has no key for this option")
