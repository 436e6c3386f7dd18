"""`yrnode kv-check`: writes values through one node's worker and reads them through another's."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.cli.running_config import find_running_config
from yrnode.cli.table import format_table, print_result
from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import get_worker_address
from yrnode.config.load import read_file_to_run
from yrnode.features.kv_check.kv_benchmark import MAX_CONCURRENCY, BenchmarkError, KvBenchmark, explain_size_limit
from yrnode.model.cache_keys import ACCESS_VARIABLE, SECRET_VARIABLE, CacheKeys, find_cache_keys
from yrnode.model.errors import EXIT_INTERRUPTED, CommandFailed, UsageError
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.text import sanitize_text
from yrnode.model.units import format_size, parse_size
from yrnode.programs.base.spec import environment, proxy_variables
from yrnode.programs.base.spec.python_programs import find_script_python
from yrnode.store.cache_keys import CACHE_KEYS_FILE, load_cache_keys

if TYPE_CHECKING:
    from yrnode.interface.commands import KvCheckJson

DEFAULT_SIZES = "4KB,1MB"
_AUTHENTICATION_ERROR = "AK/SK"
_REJECTED = (
    "the worker needs the cluster's access keys; run this on a node as yrnode's user, usually root, "
    f"or set {ACCESS_VARIABLE} and {SECRET_VARIABLE} as in {CACHE_KEYS_FILE} of its state_dir"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--from", dest="writer", metavar="NODE", help="the node to write on (default: this node)")
    parser.add_argument("--to", dest="reader", metavar="NODE", help="the node to read on (default: the next node)")
    parser.add_argument(
        "--sizes",
        nargs="+",
        action="extend",
        metavar="SIZE,…",
        help=f"sizes of the values (default: {DEFAULT_SIZES})",
    )
    parser.add_argument("--count", type=int, default=32, metavar="N", help="keys for each size (default: 32)")
    parser.add_argument("--concurrency", type=int, default=1, metavar="N", help="parallel calls (default: 1)")


def run(args: argparse.Namespace) -> int:
    """Return 0 if all values were read as written, 1 if not, 130 after Ctrl-C. The keys are deleted in any case."""
    cluster, own_node, saved_keys = _find_cache(args)
    if not cluster.datasystem.enabled:
        raise UsageError("kv-check: the configuration disables the datasystem, so there is no worker to check")
    writer = _validate_node(cluster, "--from", args.writer or own_node)
    names = cluster.active_nodes
    next_node = names[(names.index(writer) + 1) % len(names)]
    reader = _validate_node(cluster, "--to", args.reader) if args.reader else next_node
    keys = find_cache_keys(os.environ) or cluster.datasystem.own_keys or saved_keys
    with tempfile.TemporaryDirectory(prefix="yrnode-kv-check-") as log_dir:
        result = asyncio.run(_run_benchmark(_create_benchmark(args, cluster, writer, reader, keys, Path(log_dir))))
    if result is None:
        return EXIT_INTERRUPTED
    sizes, not_deleted = result
    passed = all(size.passed for size in sizes)
    report: KvCheckJson = {
        "good": passed,
        "from": writer,
        "to": reader,
        "same_worker": writer == reader,
        "sizes": [size.to_dict() for size in sizes],
        "not_deleted": not_deleted,
    }
    print_result(args, report, format_text(report))
    return 0 if passed else 1


def _find_cache(args: argparse.Namespace) -> tuple[Cluster, str, CacheKeys | None]:
    """Return the revision that the workers run, with only their nodes, and this node's name and access keys."""
    try:
        running = find_running_config(args)
    except UsageError:
        if not args.writer:
            raise
        # With --from, this host need not be a node.
        return read_file_to_run(args.config).cluster, "", None
    running.reject_writable_files()
    own = running.get_target_cluster(CACHE_GROUP)
    cluster = merge_current_keys(own, running.current)
    nodes = {name: cluster.nodes[name] for name in own.nodes}
    location = running.location
    return cluster.model_copy(update={"nodes": nodes}), location.node, load_cache_keys(location.state_dir)


def _validate_node(cluster: Cluster, option: str, name: str) -> str:
    if name not in cluster.nodes:
        raise UsageError(f"kv-check: {option} {name}: there is no such node; {suggest_word(name, cluster.nodes)}")
    if name not in cluster.active_nodes:
        raise UsageError(f"kv-check: {name} is a spare and has no worker; name another node with {option}")
    return name


def _create_benchmark(
    args: argparse.Namespace, cluster: Cluster, writer: str, reader: str, keys: CacheKeys | None, log_dir: Path
) -> KvBenchmark:
    words = args.sizes or [DEFAULT_SIZES]
    try:
        sizes = tuple(parse_size(size) for word in words for size in word.split(","))
    except ValueError as e:
        raise UsageError(f"kv-check: --sizes: {e}") from None
    if min(sizes) < 1 or len(set(sizes)) < len(sizes):
        raise UsageError("kv-check: --sizes: use different sizes of at least 1B")
    if args.count < 1:
        raise UsageError(f"kv-check: --count {args.count}: use 1 or more")
    if not 1 <= args.concurrency <= MAX_CONCURRENCY:
        limit = f"use 1 to {MAX_CONCURRENCY}; each is a process"
        raise UsageError(f"kv-check: --concurrency {args.concurrency}: {limit}")
    if error := explain_size_limit(sizes, args.count, cluster.datasystem.shared_memory):
        raise UsageError(f"kv-check: {error}")
    dscli = environment.find_program(cluster.bin.dscli, os.environ)
    variables = proxy_variables.bypass_proxies(cluster, environment.filter_environment(os.environ))
    env = {**environment.prepend_program_dir(variables, dscli), "DATASYSTEM_CLIENT_LOG_DIR": str(log_dir)}
    env |= keys.variables if keys else {}
    write_address = get_worker_address(cluster, writer)
    read_address = get_worker_address(cluster, reader)
    python = find_script_python(dscli)
    log = log_dir / "helper.log"
    return KvBenchmark(write_address, read_address, sizes, args.count, args.concurrency, python, env, log)


async def _run_benchmark(benchmark: KvBenchmark) -> Any:
    """Write and read the test values, and return the results, or None if interrupted."""
    task = asyncio.ensure_future(benchmark.run())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        return None
    except BenchmarkError as e:
        raise CommandFailed(f"kv-check: {_REJECTED if _AUTHENTICATION_ERROR in str(e) else e}") from None


def format_text(report: Mapping[str, Any]) -> list[str]:
    """Format the report as its two nodes, a row for each size, and the errors."""
    nodes = f"written on {report['from']}, read on {report['to']}"
    if report["same_worker"]:
        nodes = f"written and read on {report['from']}, through the same worker: the network was not used"
    counts = ("keys", "hits", "misses", "mismatches", "errors")
    rows = []
    for size in report["sizes"]:
        latencies = (size[operation][quantile] for operation in ("set_ms", "get_ms") for quantile in ("p50", "p99"))
        rows.append((format_size(size["size"]), *(size[key] for key in counts), *latencies))
    errors = [f"{format_size(s['size'])}: {sanitize_text(s['error'])}" for s in report["sizes"] if s["error"]]
    if report["not_deleted"]:
        errors.append(f"{report['not_deleted']} keys could not be deleted; they expire")
    titles = ("size", *counts, "set p50 ms", "p99 ms", "get p50 ms", "p99 ms")
    return [nodes, *format_table(titles, rows), *errors, "passed" if report["good"] else "FAILED"]
