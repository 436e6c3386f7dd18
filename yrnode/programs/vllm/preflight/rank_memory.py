"""Check the memory for vLLM's queues and for the standbys."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace

from yrnode.config.layout import get_devices_per_part, list_node_servers
from yrnode.model.standby import STANDBY_BYTES
from yrnode.policy.components.memory import compute_budget
from yrnode.process.cleanup.shared_memory import describe_unused_memory
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity
from yrnode.programs.base.spec import memory
from yrnode.programs.vllm.spec.vllm_python import UnknownProgram, find_standby_python

STANDBY = "standby"
SHM = "/dev/shm"  # noqa: S108  the check's name
BROADCAST = 160 * 1024**2
"""The measured size of vLLM's queue from an engine to all its workers."""
RESPONSE = 240 * 1024**2
"""The measured size of the queue back from each worker."""
_MIB = 1024**2


def check_standbys(context: PreflightContext) -> list[Finding]:
    """Check that the standbys can run. These are only warnings, because a rank also starts without one."""
    ranks = [spec for spec in context.specs if spec.standby]
    if not ranks:
        return []
    try:
        for rank in ranks:
            find_standby_python(rank)
    except (UnknownProgram, OSError) as e:
        return [Finding.warning(STANDBY, str(e), "vLLM's own program", "change bin.vllm, or remove standby: true")]
    if context.node_running:
        return [Finding.not_applicable(STANDBY, "yrnode status shows the memory of the running standbys")]
    status = memory.read_available_memory(False, context.root)
    if status is None:
        return [Finding.not_applicable(STANDBY, "not reported by the kernel")]
    needs = (spec.required_memory for spec in context.specs if spec.required_memory is not None)
    free = compute_budget(status, next(needs, None), 0)
    size = len(ranks) * STANDBY_BYTES
    message = f"{free // _MIB} MiB free beside the worker and a reserve"
    needed = f"{size // _MIB} MiB for the standbys"
    if free >= size:
        return [Finding.ok(STANDBY, message, needed)]
    return [Finding.warning(STANDBY, message, needed, "give this host or container more, or remove standby: true")]


def check_queue_memory(context: PreflightContext) -> list[Finding]:
    if context.node_running:
        return [Finding.not_applicable(SHM, "used by the running ranks")]
    cluster = context.host.cluster
    devices = []
    for server in list_node_servers(cluster, context.host.node):
        devices += [get_devices_per_part(cluster.groups[server.group])] * server.rank_count
    try:
        disk = os.statvfs(context.root / "dev/shm")
    except OSError as e:
        return [Finding.not_applicable(SHM, e.strerror or str(e))]
    finding = evaluate_queue_memory(devices, disk.f_bavail * disk.f_frsize)
    size = disk.f_blocks * disk.f_frsize
    if_empty = evaluate_queue_memory(devices, size)
    if context.is_trial and finding.severity is not if_empty.severity:
        return [Finding.expected(SHM, finding.message, finding.needed)]
    if finding.severity is Severity.WARNING and (unused := describe_unused_memory(size)):
        return [replace(finding, advice=f"{unused}; remove those, or {finding.advice}")]
    return [finding]


def evaluate_queue_memory(devices: Iterable[int], free: int) -> Finding:
    """Check that /dev/shm has room for the ranks' queues.

    `devices`: how many each rank of this node has. The worker's memory is not in /dev/shm.
    """
    size = sum(BROADCAST + RESPONSE * count for count in devices)
    message = f"{free // _MIB} MiB free"
    needed = f"up to {size // _MIB} MiB for the ranks' queues"
    if free >= size:
        return Finding.ok(SHM, message, needed)
    advice = f"start the container with --shm-size={-(-size // 1024**3) + 1}g, or remount /dev/shm with a larger size"
    return Finding.warning(SHM, message, needed, advice)
