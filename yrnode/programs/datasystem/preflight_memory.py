"""Check the memory for the worker's cache: huge pages, or free memory."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.model.memory import MemoryRequirement, MemoryStatus
from yrnode.process.control_group import read_numbers
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity
from yrnode.programs.base.spec import memory

HUGE = "huge pages"
PLAIN = "memory"
_MIB = 1024**2
_SIZE_KEY = "datasystem.shared_memory"


def build_requirement(cluster: Cluster) -> MemoryRequirement:
    settings = cluster.datasystem
    name = HUGE if settings.huge_pages else PLAIN
    return MemoryRequirement(
        settings.shared_memory,
        settings.huge_pages,
        may_exceed_total=name in cluster.warn_only,
        client_timeout_s=settings.node_timeout,
    )


def check_memory(context: PreflightContext) -> list[Finding]:
    needs = (spec.required_memory for spec in context.specs if spec.required_memory is not None)
    return [finding for need in needs for finding in _check_worker_memory(context, need)]


def _check_worker_memory(context: PreflightContext, need: MemoryRequirement) -> list[Finding]:
    name = HUGE if need.huge_pages else PLAIN
    if context.node_running:
        return [Finding.not_applicable(name, "used by the running worker")]
    plain = memory.read_available_memory(False, context.root)
    page_size = read_numbers(context.root / "proc/meminfo").get("Hugepagesize", 0) * 1024
    if plain is None or (need.huge_pages and not page_size):
        return [Finding.not_applicable(name, "not reported by the kernel")]
    huge = memory.read_available_memory(True, context.root) if need.huge_pages else None
    if huge is None:
        finding = evaluate_plain_memory(need.size_bytes, plain)
    else:
        finding = evaluate_huge_pages(need.size_bytes, huge, page_size, plain.free_bytes)
    # A warning means that the host has enough, but that it is in use.
    if context.is_trial and finding.severity is Severity.WARNING:
        finding = Finding.expected(name, finding.message, finding.needed)
    return [finding]


def evaluate_huge_pages(size: int, status: MemoryStatus, page_size: int, available: int) -> Finding:
    """Check that the host has enough huge pages.

    All sizes are in bytes. `size`: of the shared memory; `available`: memory that can still become huge pages.
    """
    pages = -(-size // page_size)
    free = max(0, status.free_bytes) // page_size
    total = status.total_bytes // page_size
    message = f"{free} huge pages of {page_size // _MIB} MiB free"
    needed = f"{pages} for {_SIZE_KEY}"
    if free >= pages:
        return Finding.ok(HUGE, message, needed)
    advice = f"echo {pages + total - free} > /proc/sys/vm/nr_hugepages"
    if (pages - free) * page_size > available:
        advice = f"lower {_SIZE_KEY}: only {max(0, available) // _MIB} MiB are left for more huge pages"
    if total >= pages:
        # They may be free again when the worker starts.
        return Finding.warning(HUGE, message, needed, f"stop the processes that use huge pages, or {advice}")
    return Finding.start_blocker(HUGE, message, needed, advice)


def evaluate_plain_memory(size: int, status: MemoryStatus) -> Finding:
    message = f"{max(0, status.free_bytes) // _MIB} MiB free, {status.source}"
    needed = f"{size // _MIB} MiB for {_SIZE_KEY}"
    advice = f"lower {_SIZE_KEY}"
    if status.free_bytes >= size:
        return Finding.ok(PLAIN, message, needed)
    if status.total_bytes >= size:
        # It may be free again when the worker needs it.
        return Finding.warning(PLAIN, message, needed, f"{advice}, or stop the processes that use the memory")
    return Finding.start_blocker(PLAIN, message, needed, f"{advice}, or give this host or container more")
