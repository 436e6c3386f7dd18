"""The files and commands that `yrnode collect` reads. The quick ones first, since reading logs may hang."""

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

from yrnode.collect.collector import Source, SourceUnavailable, read_both_ends, read_command, read_tail
from yrnode.collect.parser_inputs import list_driver_sources, list_vllm_sources
from yrnode.config.cluster import Cluster
from yrnode.config.decoding import clean_text, decode_leniently
from yrnode.model.errors import UsageError
from yrnode.model.json_text import decode_body, format_json_line
from yrnode.model.revision import Revision
from yrnode.model.spec import Account, ComponentSpec
from yrnode.process import instance_token, process_table
from yrnode.process.paths import find_status
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.specs import list_client_logs, list_output_files, list_own_log_dirs
from yrnode.programs.vllm.logs.stack_dumps import list_dumps
from yrnode.store.connect import connect
from yrnode.store.errors import StoreError
from yrnode.store.keys import ClusterKeys
from yrnode.telemetry import event_file

ETCD_TIMEOUT_S = 5.0
MAX_OWN_LOGS = 12
"""How many of the newest files in a component's own log directory are collected."""
MAX_CANN_LOGS = 64
MAX_CANN_LOG_BYTES = 1024**2
MAX_EVENTS_BYTES = 32 * 1024**2
MAX_STATE_BYTES = 1024**2

_PROC_FILES = (
    *("version", "meminfo", "loadavg", "cmdline", "mounts", "cpuinfo", "vmstat", "self/limits", "self/cgroup"),
    *("pressure/cpu", "pressure/io", "pressure/memory", "sys/net/ipv4/ip_local_port_range"),
)
_COMMANDS: dict[str, tuple[str, ...]] = {
    "host/uname": ("uname", "-a"),
    "host/shm": ("ls", "-lnsA", "/dev/shm"),  # noqa: S108  only listed
}
_JOURNAL = ("journalctl", "-u", "yrnode", "-n", "20000", "--no-pager", "-o", "short-iso-precise")


@dataclass(frozen=True)
class CollectedNode:
    """The node whose data is collected. A configuration with errors gives no `cluster`, or no `specs`."""

    file: Path
    state_dir: Path
    run_dir: Path
    log_dir: Path
    cluster: Cluster | None = None
    specs: Sequence[ComponentSpec] = ()
    revisions: Sequence[Revision] = ()
    further_logs: Sequence[Path] = ()
    """The absolute paths of the further logs that the operator has named."""
    is_trial: bool = False


def list_sources(node: CollectedNode, max_log_bytes: int) -> dict[str, Source]:
    """Return the sources of a node, by the name of their file in the archive."""
    return {
        **_list_host_sources(node),
        "cluster.yaml": partial(_read_cluster_file, node.file.resolve()),
        **({} if node.is_trial else _list_daemon_sources(node, max_log_bytes)),
        **dict(list_vllm_sources(node.specs)),
        **{f"log/{name}": source for name, source in _list_cann_logs(node.specs, max_log_bytes)},
        **{f"log{path}": partial(read_both_ends, path, max_log_bytes) for path in node.further_logs},
    }


def _list_host_sources(node: CollectedNode) -> dict[str, Source]:
    disks = [str(path) for path in (node.state_dir, node.run_dir, node.log_dir, "/dev/shm", "/tmp", "/")]  # noqa: S108
    commands = {**_COMMANDS, "host/disks": ("df", "-k", *disks), "host/inodes": ("df", "-i", *disks)}
    if node.cluster is not None:
        etcd = next((spec.program for spec in node.specs if spec.kind == "etcd"), node.cluster.bin.etcd)
        for name, program in (("etcd", etcd), ("dscli", node.cluster.bin.dscli)):
            commands[f"versions/{name}"] = (*find_program(program, os.environ), "--version")
    return {
        **{f"host/{name.replace('/', '-')}": Path("/proc", name).read_bytes for name in _PROC_FILES},
        "host/os-release": Path("/etc/os-release").read_bytes,
        "host/kernel.log": _read_kernel_log,
        "versions/python": f"{sys.version}\n{sys.executable}\n".encode,
        "versions/packages": lambda: _join_lines(f"{p.metadata['Name']} {p.version}" for p in distributions()),
        **{name: partial(read_command, argv) for name, argv in commands.items()},
        **dict(list_driver_sources(node.specs)),
    }


def _list_daemon_sources(node: CollectedNode, max_log_bytes: int) -> dict[str, Source]:
    """Return the sources that exist only where yrnode has run."""
    events = node.state_dir / event_file.EVENTS_FILE
    directories = {"state": node.state_dir, "state/groups": node.state_dir / "groups", "run": node.run_dir}
    state_files = {
        f"{name}/{path.name}": path
        for name, directory in directories.items()
        for path in _list_files(directory)
        if path.suffix == ".json" or (".unreadable-" in path.name and ".sqlite" not in path.name)
    }
    return {
        "host/processes": lambda: _join_lines(_list_processes(node.state_dir)),
        "host/limits": lambda: _join_lines(_list_limits(node.state_dir)),
        "journal.log": partial(read_command, _JOURNAL),
        "etcd.jsonl": lambda: asyncio.run(_read_etcd(node.cluster)),
        "events.jsonl": partial(read_tail, [event_file.get_rotated_path(events), events], MAX_EVENTS_BYTES),
        **{f"revisions/{revision.id}.yaml": revision.text.encode for revision in node.revisions},
        **{name: partial(read_tail, [path], MAX_STATE_BYTES) for name, path in state_files.items()},
        **{f"log/{name}": source for name, source in _list_logs(node, max_log_bytes)},
    }


def _read_cluster_file(path: Path) -> bytes:
    """Return the cluster file as UTF-8, because no secret would be found for redaction in UTF-16."""
    return clean_text(decode_leniently(read_tail([path], MAX_STATE_BYTES))).encode()


def _list_logs(node: CollectedNode, max_bytes: int) -> Iterator[tuple[str, Source]]:
    collected = set[Path]()
    for spec in node.specs:
        parts = [path for path in list_output_files(spec) if path.name.startswith(spec.log_file.name)]
        collected.update(parts)
        yield spec.log_file.name, partial(read_tail, parts, max_bytes)
        for directory in list_own_log_dirs(spec):
            for path in sorted(_list_files(directory), key=_get_modified_at)[-MAX_OWN_LOGS:]:
                yield f"{spec.log_file.stem}/{path.name}", partial(read_tail, [path], max_bytes)
        for path in list_dumps(spec.stack_dir) if spec.stack_dir else ():
            yield f"{spec.log_file.stem}/{path.name}", partial(_read_log_as, spec.account, path, max_bytes)
        for path in list_client_logs(spec):
            if path not in collected:
                collected.add(path)
                name = path.relative_to(node.log_dir) if path.is_relative_to(node.log_dir) else path.name
                yield str(name), partial(_read_log_as, spec.account, path, max_bytes)
    if not node.specs:
        for path in _list_files(node.log_dir):
            if path.name.startswith(("etcd.log", "worker.log", "router.log", "rank-")):
                yield path.name, partial(read_tail, [path], max_bytes)


def _list_cann_logs(specs: Sequence[ComponentSpec], max_bytes: int) -> Iterator[tuple[str, Source]]:
    """Yield the newest logs that CANN has written for the ranks' processes and devices.

    Ranks may share a directory.
    """
    directories = {_get_cann_log_dir(spec): spec for spec in reversed(specs) if spec.kind == "rank"}
    max_bytes = min(max_bytes, MAX_CANN_LOG_BYTES)
    for directory, spec in directories.items():
        paths = []
        with contextlib.suppress(OSError), use_rights_of(spec.account):
            paths = sorted(directory.rglob("*.log"), key=_get_modified_at)[-MAX_CANN_LOGS:]
        for path in paths:
            name = f"{spec.log_file.stem}/cann/{path.relative_to(directory)}"
            yield name, partial(_read_log_as, spec.account, path, max_bytes)


def _get_cann_log_dir(rank: ComponentSpec) -> Path:
    if path := rank.env.get("ASCEND_PROCESS_LOG_PATH"):
        return rank.working_dir / path
    home = rank.env.get("HOME") or os.path.expanduser("~")
    return rank.working_dir / (rank.env.get("ASCEND_WORK_PATH") or f"{home}/ascend") / "log"


def _read_kernel_log() -> bytes:
    """Read the kernel's log from the journal, or else with dmesg, because a container usually has no journal."""
    try:
        return read_command(("journalctl", "-k", "--quiet", "-n", "20000", "--no-pager", "-o", "short-iso-precise"))
    except SourceUnavailable:
        return read_command(("dmesg",))


def _read_log_as(account: Account | None, path: Path, max_bytes: int) -> bytes:
    """Read a log with the rights of a component's user, because it may link to a file that only root can read."""
    with use_rights_of(account):
        return read_tail([path], max_bytes)


def _join_lines(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in sorted(set(lines))).encode()


def _list_files(directory: Path) -> list[Path]:
    try:
        return sorted(path for path in directory.iterdir() if path.is_file() and not path.is_symlink())
    except OSError:
        return []


def _get_modified_at(path: Path) -> float:
    return status.st_mtime if (status := find_status(path, follow_symlinks=True)) else 0.0


def _list_processes(state_dir: Path) -> Iterator[str]:
    """Yield a line for each process of this node's components."""
    for instance, processes in instance_token.scan_marked_processes("", state_dir).items():
        for process in processes:
            yield f"{process} {instance} {process_table.format_command(process.pid)}"


def _list_limits(state_dir: Path) -> Iterator[str]:
    """Yield the resource limits of each component, which differ from those of a shell."""
    for instance, processes in instance_token.scan_marked_processes("", state_dir).items():
        with contextlib.suppress(OSError):
            yield f"# {instance}, pid {processes[0].pid}\n{Path(f'/proc/{processes[0].pid}/limits').read_text()}"


async def _read_etcd(cluster: Cluster | None) -> bytes:
    if cluster is None:
        raise SourceUnavailable("the cluster file has errors, so the address of etcd is not known")
    try:
        store = connect(cluster, timeout_s=ETCD_TIMEOUT_S)
    except UsageError as e:
        raise SourceUnavailable("; ".join(e.lines)) from None
    try:
        listing = await store.list(ClusterKeys(cluster.cluster).root)
    except StoreError as e:
        raise SourceUnavailable(f"etcd: {e}") from None
    finally:
        await store.close()
    return _join_lines(
        format_json_line({"key": kv.key, "mod_revision": kv.mod_revision, "value": decode_body(kv.value)})
        for kv in listing.items
    )
