"""`yrnode collect`: writes one archive with what is needed to investigate a fault, with secrets redacted."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.client import DaemonClient, DaemonLocation, locate_daemon
from yrnode.cli.configured_secrets import list_configured_secrets
from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.host_options import add_host_options, add_trial_option, is_trial_over_ssh, open_hosts
from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.cli.remote_files import Collector, add_received_files, collect_nodes, fetch_files, print_file
from yrnode.cli.render import render_node
from yrnode.cli.running_config import find_running_config
from yrnode.cli.table import format_bytes, print_result
from yrnode.collect.archive import AddFile, create_archive
from yrnode.collect.collector import (
    MANIFEST,
    TIMEOUT_S,
    Entry,
    Source,
    SourceUnavailable,
    collect_sources,
    describe_collection,
    read_command,
)
from yrnode.collect.redaction import create_redaction
from yrnode.collect.sources import CollectedNode, list_sources
from yrnode.config.load import read_file_to_run
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.redaction import find_secret_values
from yrnode.model.text import sanitize_text
from yrnode.model.units import parse_size
from yrnode.process import process_table
from yrnode.process.cleanup import inventory
from yrnode.process.launch import InstanceOwner
from yrnode.process.lock import is_node_locked
from yrnode.process.python_command import build_yrnode_command
from yrnode.programs import known_secrets
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.key_sources import list_all_keys
from yrnode.programs.leftovers import list_leftovers

if TYPE_CHECKING:
    from yrnode.deploy.hosts.node import DeployedNode
    from yrnode.interface.commands import ArchiveJson

CHECK_TIMEOUT_S = 60.0
MIN_LOG_BYTES = 64 * 1024
MAX_LOG_BYTES = 64 * 1024**2


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("to", metavar="FILE", nargs="?", default=".", help="the archive (.tar.gz) or its directory")
    parser.add_argument(
        "--log-size", default="8MB", metavar="SIZE", help="include the last SIZE of each log (default: 8MB)"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--all", action="store_true", help="collect from all nodes, one directory per node; needs certificates"
    )
    mode.add_argument("--stream", action="store_true", help="print each file as a line of JSON, and write no archive")
    parser.add_argument(
        "--log",
        type=_parse_log_path,
        action="append",
        default=[],
        metavar="PATH",
        help="with --trial: add the beginning and the end of this log of the old deployment (no symbolic link)",
    )
    add_trial_option(parser, "--all uses ssh, and needs no certificates")
    add_host_options(parser, "with --all --trial")


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    """Return 0 once the archive is complete, or 1 if a node is missing in it. What could not be read is listed in it
    with the reason."""
    max_log_bytes = _parse_log_size(args.log_size)
    if args.log and not args.trial:
        raise UsageError("collect: --log needs --trial")
    if is_trial_over_ssh(args):
        return _collect_over_ssh(args, max_log_bytes)
    location = locate_daemon(args, must_run=False)
    with contextlib.suppress(UsageError):
        location = find_running_config(args).location
    collect_here: Collector = partial(_collect_this_node, args, location, max_log_bytes)
    # The serving processes have priority.
    os.nice(10)
    gaps = dict[str, str]()
    try:
        if args.stream:
            collect_here(print_file)
            return 0
        collectors = {location.node: collect_here, **_list_other_nodes(args, max_log_bytes)} if args.all else {}
        path = _choose_path(args.to, f"{location.cluster}-{'all' if args.all else location.node}")
        with create_archive(path) as add_file:
            if args.all:
                entries, gaps = _collect_cluster(location.cluster, collectors, add_file)
            else:
                entries = collect_here(add_file)
    finally:
        _kill_commands()
    return _report_archive(args, path, entries, gaps)


def _collect_over_ssh(args: argparse.Namespace, max_log_bytes: int) -> int:
    from yrnode.deploy.trial import collect_host

    def collect(node: DeployedNode, add_file: AddFile) -> list[Entry]:
        try:
            files = collect_host(hosts, node, max_log_bytes, args.log)
        except CommandFailed as e:
            raise PeerError(node.name, str(e)) from None
        return add_received_files(node.name, files, add_file)

    file = read_file_to_run(args.config)
    path = _choose_path(args.to, f"{file.cluster.cluster}-all")
    with create_archive(path) as add_file, open_hosts(file, args) as hosts:
        collectors = {node.name: partial(collect, node) for node in hosts.nodes}
        entries, gaps = _collect_cluster(file.cluster.cluster, collectors, add_file)
    return _report_archive(args, path, entries, gaps)


def _collect_cluster(
    cluster: str, collectors: Mapping[str, Collector], add_file: AddFile
) -> tuple[list[Entry], dict[str, str]]:
    entries, gaps = collect_nodes(collectors, add_file)
    manifest = {"cluster": cluster, "nodes": sorted(collectors), "gaps": gaps}
    add_file(MANIFEST, json.dumps(manifest, indent=1).encode())
    return entries, gaps


def _report_archive(args: argparse.Namespace, path: Path, entries: Sequence[Entry], gaps: dict[str, str]) -> int:
    size = path.stat().st_size
    result: ArchiveJson = {
        "path": str(path),
        "bytes": size,
        "files": [{"name": entry.name, "bytes": entry.bytes, "error": entry.error} for entry in entries],
        "gaps": gaps,
    }
    lines = _format_cluster(entries, gaps) if args.all else _format_missing(entries)
    title = f"{path}: {format_bytes(size)}, {sum(not entry.error for entry in entries)} files"
    advice = "known secrets are redacted, and so are clients' addresses; check the archive before you share it"
    print_result(args, result, [title, *lines, advice])
    return 1 if gaps else 0


def _collect_this_node(
    args: argparse.Namespace, location: DaemonLocation, max_log_bytes: int, add_file: AddFile
) -> list[Entry]:
    node, secrets, error = _describe_node(args, location)
    node = replace(node, further_logs=args.log, is_trial=args.trial)
    metadata = describe_collection(location.cluster, location.node, location.file, error)
    sources = _list_yrnode_sources(node, location) | list_sources(node, max_log_bytes)
    return collect_sources(add_file, sources, create_redaction(node, sources, secrets), metadata, TIMEOUT_S)


def _list_other_nodes(args: argparse.Namespace, max_log_bytes: int) -> dict[str, Collector]:
    running = find_running_config(args)
    others = [node for node in running.cluster.nodes if node != running.location.node]
    if not others:
        return {}
    client = PeerClient(running.cluster, "collect --all", "run yrnode collect on each node")
    return {node: partial(fetch_files, client, node, max_log_bytes) for node in others}


def _parse_log_size(text: str) -> int:
    try:
        size = parse_size(text)
    except ValueError as e:
        raise UsageError(f"collect: --log-size: {e}") from None
    if not MIN_LOG_BYTES <= size <= MAX_LOG_BYTES:
        raise UsageError(f"collect: --log-size: use a size from {format_bytes(MIN_LOG_BYTES)} to 64 MB")
    return size


def _parse_log_path(text: str) -> Path:
    if not os.path.isabs(text):
        raise argparse.ArgumentTypeError("use the absolute path that it has on the hosts")
    return Path(os.path.normpath(text))


def _choose_path(to: str, name: str) -> Path:
    path = Path(to)
    if path.is_dir():
        at = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        return path / f"yrnode-{name}-{at}.tar.gz"
    if not path.name.endswith(".tar.gz"):
        raise UsageError(f"collect: {to} is not a directory, and does not end in .tar.gz")
    return path


def _describe_node(args: argparse.Namespace, location: DaemonLocation) -> tuple[CollectedNode, list[str], str]:
    """Return the node to collect, its known secrets, and the first error of the cluster file, if any."""
    file = location.file
    node = CollectedNode(Path(file), location.state_dir, location.run_dir, location.log_dir)
    secrets = [*find_secret_values(dict(os.environ)), *known_secrets.list_running_secrets(location.run_dir)]
    secrets += list_configured_secrets(location)
    errors = []
    try:
        read_file_to_run(file)
    except UsageError as e:
        errors.append(e.lines[0])
    try:
        running = find_running_config(args)
        running.reject_writable_files()
        node = replace(node, cluster=running.cluster, revisions=running.revisions)
        for cluster in running.clusters.values():
            secrets += known_secrets.list_file_secrets(cluster.model_dump(mode="json"), file)
        hosts = running.create_hosts(skip_missing_scripts=True)
        secrets += find_secret_values({"api-key": list_all_keys(hosts.values())})
        node = replace(node, specs=running.build_specs(hosts))
    except UsageError as e:
        errors.append(e.lines[0])
    return node, [*secrets, *list_spec_secrets(node.specs)], next(iter(errors), "")


def _list_yrnode_sources(node: CollectedNode, location: DaemonLocation) -> dict[str, Source]:
    """Return the sources of the archive that hold the output of other yrnode commands."""

    def read_api(path: str) -> bytes:
        try:
            return json.dumps(DaemonClient(location).get_json(path)).encode()
        except CommandFailed as e:
            raise SourceUnavailable(str(e)) from None

    def render() -> bytes:
        if node.cluster is None or not node.specs:
            raise SourceUnavailable("see cluster_file_error in the manifest")
        return json.dumps(render_node(node.cluster, location.node, node.specs)).encode()

    def find_leftovers() -> bytes:
        owner = InstanceOwner(location.name, location.state_dir, location.run_dir)
        scope = inventory.InventoryScope(owner, tuple(node.specs), is_node_locked(location.state_dir))
        return json.dumps([item.to_dict() for item in list_leftovers(scope)]).encode()

    options = ["--config", os.path.abspath(location.file), *(["--node", location.node] if location.node else [])]
    options += ["--trial"] if node.is_trial else []
    of_daemon: dict[str, Source] = {
        "status.json": partial(read_api, "/status"),
        "cache.json": partial(read_api, "/cache"),
        "leftovers.json": find_leftovers,
    }
    return {
        **({} if node.is_trial else of_daemon),
        "rendered.json": render,
        # In another process, which can be killed: it runs programs that may hang.
        "check.json": partial(
            read_command, build_yrnode_command("check", "--quick", "-o", "json", *options), CHECK_TIMEOUT_S
        ),
    }


def _kill_commands() -> None:
    """Kill the process group of each child, so that a command that hangs does not outlive this one."""
    for process in process_table.list_processes():
        if process.ppid == os.getpid():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _format_missing(entries: Sequence[Entry]) -> list[str]:
    missing = [f"  {entry.name}: {sanitize_text(entry.error)}" for entry in entries if entry.error]
    return ["missing:", *missing] if missing else []


def _format_cluster(entries: Sequence[Entry], gaps: Mapping[str, str]) -> list[str]:
    """Return one line for each node, which only counts its missing files, since most are the same on all nodes."""
    lines = []
    for node, own in groupby(entries, key=lambda entry: entry.name.partition("/")[0]):
        errors = [entry.error for entry in own]
        missing = f", {count} missing: see {node}/{MANIFEST}" if (count := sum(map(bool, errors))) else ""
        lines.append(f"  {node}: {errors.count('')} files{missing}")
    return lines + [f"  {node}: NOT COLLECTED: {reason}" for node, reason in gaps.items()]
