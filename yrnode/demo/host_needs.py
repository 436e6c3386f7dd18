"""Check that this machine can run two replicas of a real model, before anything is downloaded or started."""

from __future__ import annotations

import platform
import shutil
from pathlib import Path

from yrnode.model.errors import UsageError
from yrnode.model.units import MB
from yrnode.process.paths import find_existing_parent, read_text
from yrnode.programs.base.spec.memory import read_available_memory

KV_CACHE_BYTES = 512 * MB
"""The size of each replica's KV cache."""
EXTERNAL_CACHE_BYTES = 1024 * MB
_VLLM_BYTES = 1900 * MB
"""The memory that the processes of one replica need, without its weights and its KV cache."""
_SERVICES_BYTES = 500 * MB
"""The memory that the daemon, etcd, the relay and the cache worker need, without the worker's shared memory."""
_REQUIRED_FLAGS = {"x86_64": "avx2", "aarch64": "asimd"}
"""The CPU feature that vLLM's kernels need at least on each architecture, as /proc/cpuinfo names it."""
_ALTERNATIVE = "or run the demo with the simulated vLLM (make demo)"


def require_cpu(root: Path = Path("/")) -> None:
    """Raise UsageError if vLLM's kernels cannot run on this CPU. `root`: where /proc is."""
    machine = platform.machine()
    flag = _REQUIRED_FLAGS.get(machine)
    if flag is None:
        raise UsageError(
            f"demo: a real model needs x86_64 or aarch64, not {machine}; use such a machine, {_ALTERNATIVE}"
        )
    words = read_text(root / "proc/cpuinfo").split()
    if words and flag not in words:
        raise UsageError(
            f"demo: vLLM needs a CPU with {flag}, and this one lacks it; use another machine, {_ALTERNATIVE}"
        )


def require_memory(weights_bytes: int, root: Path = Path("/")) -> None:
    """Raise UsageError if the host or its container has too little memory for two replicas.

    `weights_bytes` is the size of one replica's weights, once loaded.
    """
    needed = 2 * (_VLLM_BYTES + weights_bytes + KV_CACHE_BYTES) + EXTERNAL_CACHE_BYTES + _SERVICES_BYTES
    status = read_available_memory(False, root)
    if status is not None and status.free_bytes < needed:
        free = f"{format_gb(status.free_bytes)} are available ({status.source})"
        raise UsageError(
            f"demo: two replicas need {format_gb(needed)} of memory, but {free}; free some, {_ALTERNATIVE}"
        )


def require_disk(directory: Path, needed: int, purpose: str, advice: str = "") -> None:
    """Raise UsageError if the file system of the directory, which need not exist yet, has fewer bytes free."""
    free = shutil.disk_usage(find_existing_parent(directory)).free
    if free < needed:
        problem = f"{purpose} needs {format_gb(needed)} in {directory}, but {format_gb(free)} are free"
        raise UsageError(f"demo: {problem}; free some space{advice and ', or '}{advice}")


def format_gb(size: int) -> str:
    return f"{max(size, 0) / 1024**3:.2f} GB"
