"""Recognize a datasystem that was built for smaller memory pages than this host has.

Its allocator, jemalloc, then prints one line when it is loaded. The worker then aborts.
"""

from __future__ import annotations

import os
from dataclasses import replace

from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.preflight.finding import Finding

NAME = "page size"
ERROR = "Unsupported system page size"
SMALLEST = 4096
"""Every build supports pages of this many bytes."""
_ADVICE = (
    "install a datasystem that was built for such pages, boot a kernel with 4 KiB pages, or run without the cache"
)


def read_page_size() -> int:
    return os.sysconf("SC_PAGE_SIZE")


def describe_abort(size: int) -> str:
    return f"the datasystem's worker aborts on this host's page size of {size // 1024} KiB (jemalloc: {ERROR})"


def evaluate_page_size(size: int, result: CommandResult) -> Finding:
    """Check that the datasystem supports the host's page size. `result`: of the worker's `--version`."""
    if ERROR in result.stderr or ERROR in result.output:
        # The daemon starts nevertheless, so that a file without the cache can be applied.
        return replace(Finding.blocker(NAME, describe_abort(size), "", _ADVICE), may_fail_start=True)
    if result.error and size > SMALLEST:
        message = f"{size} bytes, and the datasystem does not show whether it supports them"
        needed = f"{SMALLEST} bytes for the datasystem's public wheels"
        return Finding.warning(NAME, message, needed, f"if the worker aborts, {_ADVICE}")
    return Finding.ok(NAME, f"{size} bytes")
