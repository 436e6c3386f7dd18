"""Runs the checks of this host. They change nothing."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from yrnode.host.host import Host
from yrnode.model.spec import ComponentSpec
from yrnode.preflight import accounts, clock_sync, directories, file_systems, memory, network, ports, programs
from yrnode.preflight.finding import Finding, PreflightContext, Severity
from yrnode.programs.etcd import preflight_access, preflight_certificates, preflight_data_dir
from yrnode.programs.vllm.preflight import (
    ascend_versions,
    compiled_files,
    fault_tolerance,
    hash_seed,
    model_files,
    npu_copy,
    rank_devices,
    rank_servers,
)

Check = Callable[[PreflightContext], list[Finding]]
# For all checks together. One that a dead mount or a driver blocks is reported and left behind.
QUICK_TIMEOUT_S = 2.0
FULL_TIMEOUT_S = 8.0
PROBES_TIMEOUT_S = 20.0
START_CHECKS: Sequence[Check] = (
    programs.check_programs,
    accounts.check_account_setup,
    # The daemon must start and adopt its components even if the mount of a model does not answer.
    lambda context: run_concurrently({"models": model_files.check_model_access}, context, QUICK_TIMEOUT_S),
    preflight_data_dir.check_etcd_data_dir,
    ports.check_ports,
)
"""What every start needs."""
QUICK_CHECKS: Mapping[str, Check] = {
    "page size": memory.check_page_size,
    "memory": memory.check_memory,
    "OOM killer": memory.check_group_kill,
    "port range": ports.check_port_range,
    "HCCL's ports": ports.check_hccl_ports,
    ports.MOONCAKE: ports.check_mooncake_ports,
    rank_devices.NAME: rank_devices.check_rank_devices,
    rank_servers.ADDRESS: rank_servers.check_listen_addresses,
    rank_servers.METRICS: rank_servers.check_metrics,
    "network": network.check_network,
    "network timeout": network.check_network_timeout,
    preflight_access.NAME: preflight_access.check_etcd_access,
    preflight_certificates.NAME: preflight_certificates.check_certificates,
    "clock": clock_sync.check_clock_sync,
    "disks": file_systems.check_file_systems,
    "hash seed": hash_seed.check_hash_seed,
    "copying": npu_copy.check_npu_copy,
    accounts.NAME: accounts.check_accounts,
    programs.WRITABLE: programs.check_writable_programs,
    "models": model_files.check_model_files,
    "CANN and driver": ascend_versions.check_ascend_versions,
    ascend_versions.CANN_ENVIRONMENT: ascend_versions.check_cann_environment,
}
"""They only read files and ask the kernel."""


def run_start_checks(context: PreflightContext) -> list[Finding]:
    found = directories.check_directories(context)
    # The other checks need usable directories.
    if not any(finding.blocks_start for finding in found):
        found += [finding for check in START_CHECKS for finding in check(context)]
    return found


def evaluate_start(host: Host, specs: Sequence[ComponentSpec]) -> tuple[list[str], list[str]]:
    """Return the reasons for `yrnode run` not to start, and the warnings, blockers first."""
    context = PreflightContext(host, specs, directories.is_node_running(host))
    found = run_start_checks(context)
    # Running components must be adopted, whatever is wrong with the host by now.
    if not context.node_running and (reasons := [finding.line for finding in found if finding.blocks_start]):
        return reasons, []
    found += run_concurrently(QUICK_CHECKS, context, QUICK_TIMEOUT_S)
    if not context.node_running:
        found += run_concurrently({"vllm-ascend": _check_backend}, context, FULL_TIMEOUT_S)
    problems = [f for severity in (Severity.BLOCKER, Severity.WARNING) for f in found if f.severity is severity]
    reasons = [finding.line for finding in problems if finding.blocks_start and not context.node_running]
    return reasons, [finding.line for finding in problems if finding.line not in reasons]


def find_revision_problem(
    context: PreflightContext, running: PreflightContext | None, own_ports: Collection[int]
) -> str:
    """Return why this node cannot run a new revision, or an empty string.

    A blocker that does not certainly prevent a start counts only if the `running` revision does not have it too.
    `own_ports`: those of the running revisions, which count as free.
    """
    # A process of this node that is just ending cannot be identified as the holder of its port.
    specs = [
        replace(s, required_ports=tuple(p for p in s.required_ports if p.port not in own_ports))
        for s in context.specs
    ]
    blockers = _find_blockers(replace(context, specs=specs))
    if certain := [finding for finding in blockers if finding.blocks_start]:
        return certain[0].line
    known = {finding.name for finding in _find_blockers(running)} if blockers and running else set()
    return next((finding.line for finding in blockers if running and finding.name not in known), "")


def _find_blockers(context: PreflightContext) -> list[Finding]:
    from yrnode.programs.etcd import preflight_upgrade
    from yrnode.programs.vllm.preflight import npus

    checks = {"start": run_start_checks, **QUICK_CHECKS, "NPUs": npus.check_npus, "vllm-ascend": _check_backend}
    checks[preflight_upgrade.NAME] = preflight_upgrade.check_etcd_upgrade
    return [f for f in run_concurrently(checks, context, FULL_TIMEOUT_S) if f.severity is Severity.BLOCKER]


def _check_backend(context: PreflightContext) -> list[Finding]:
    # Imported here, because a daemon that adopts its components does not need it.
    from yrnode.programs.vllm.preflight import yuanrong_backend

    return yuanrong_backend.check_backend_before_start(context)


def run_all_checks(context: PreflightContext, compare_nodes: Check | None = None) -> list[Finding]:
    """Run all checks. `compare_nodes` reads the other nodes from a running daemon; by default, etcd is read."""
    # These run programs or contact other nodes. A starting daemon needs none of them.
    from yrnode.preflight import program_versions
    from yrnode.programs import node_differences
    from yrnode.programs.etcd import preflight_upgrade
    from yrnode.programs.vllm.preflight import npus

    checks: dict[str, Check] = {
        # A running daemon uses the ports and directories itself.
        **({} if compare_nodes else {"start": run_start_checks}),
        **QUICK_CHECKS,
        compiled_files.NAME: compiled_files.check_compiled_files,
        fault_tolerance.NAME: fault_tolerance.check_fault_tolerance,
        "versions": program_versions.check_program_versions,
        preflight_upgrade.NAME: preflight_upgrade.check_etcd_upgrade,
        "NPUs": npus.check_npus,
        "NPU links": npus.check_npu_links,
        node_differences.NAME: compare_nodes or node_differences.check_node_differences,
    }
    address = network.check_node_address(context)
    if any(finding.severity is Severity.BLOCKER for finding in address):
        # A connection from a duplicate address would divert the traffic of the real node.
        del checks[node_differences.NAME]
    return address + run_concurrently(checks, context, FULL_TIMEOUT_S) + _run_probes(context)


def _run_probes(context: PreflightContext) -> list[Finding]:
    """These start the Python of a component, which takes long on a busy host."""
    from yrnode.programs.datasystem import preflight_client
    from yrnode.programs.router import preflight_imports
    from yrnode.programs.vllm.preflight import python_packages, yuanrong_backend

    checks: dict[str, Check] = {
        "packages": python_packages.check_python_packages,
        yuanrong_backend.ASCEND: yuanrong_backend.check_yuanrong_backend,
        preflight_client.NAME: preflight_client.check_datasystem_client,
        preflight_imports.NAME: preflight_imports.check_router_imports,
    }
    return run_concurrently(checks, context, PROBES_TIMEOUT_S)


def run_concurrently(checks: Mapping[str, Check], context: PreflightContext, timeout_s: float) -> list[Finding]:
    """Run each check in a thread, and return the findings in the order of the checks."""
    advice = "look for a mount or a driver that does not respond"
    found = {name: [Finding.warning(name, f"no result within {timeout_s:g} s", "", advice)] for name in checks}

    def run(name: str, check: Check) -> None:
        try:
            found[name] = check(context)
        except Exception as e:
            found[name] = [Finding.warning(name, f"the check itself failed: {e!r}", "", "please report it")]

    # A thread pool would delay the exit of yrnode until its threads have ended.
    threads = [threading.Thread(target=run, args=item, daemon=True) for item in checks.items()]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return [finding for findings in list(found.values()) for finding in findings]
