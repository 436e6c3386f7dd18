"""A node of a cluster file as the context of single checks."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from yrnode.config.load import load_cluster
from yrnode.node.runner.host_watch import CheckRecord
from yrnode.programs import specs
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.parallel import run_concurrently
from yrnode.programs.host_checks import FULL_TIMEOUT_S, list_fault_checks

CLUSTER = """
cluster: c
nodes: {n0: {address: 127.0.0.1}}
datasystem: {shared_memory: 64MB}
groups: {serve: {ranks: {n0: 2}, tensor_parallel: 2, model: m, kv_connector: {ascend_store: {}}}}
bin: {vllm: [python, -m, x]}
state_dir: ./state
run_dir: ./run
log_dir: ./log
"""


def create_context(
    where: Path, text: str = CLUSTER, *, node_running: bool = False, root: Path = Path("/"), path: str = "/nowhere"
) -> PreflightContext:
    """Node n0 of that file, with `path` as PATH."""
    file = where / "cluster.yaml"
    file.write_text(text)
    host = specs.create_host(load_cluster(file), "n0", {"PATH": path, "HOME": "/root"})
    return PreflightContext(host, specs.build_specs(host), node_running, root)


def list_start_faults(context: PreflightContext) -> list[str]:
    record = CheckRecord(run_concurrently(list_fault_checks(), context, FULL_TIMEOUT_S))
    return [finding.line for finding in record.list_faults()]


def list_severities(found: Iterable[Finding]) -> list[str]:
    return [f.severity.value for f in found]


def write_files(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def install_distribution(site: Path, name: str, version: str) -> None:
    """Only the record of a package."""
    metadata = f"Name: {name}\nVersion: {version}\n"
    write_files(site, {f"{name.replace('-', '_')}-{version}.dist-info/METADATA": metadata})
