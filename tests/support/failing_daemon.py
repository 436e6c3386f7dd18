"""The real yrnode, with tasks that fail when `fail-absent-nodes` or `fail-cluster-state` appears beside the file.

If that is a pipe, reading it blocks the event loop.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

if __name__ == "__main__" and not sys.flags.isolated:
    # modules of this directory have the names of other packages
    del sys.path[0]

from yrnode.cli.main import main
from yrnode.node import background
from yrnode.node.coordination.cluster_sync import ClusterSync
from yrnode.node.coordination.node_prober import NodeProber
from yrnode.process import python_command


def failing(work: Callable[..., Awaitable[None]], name: str) -> Callable[..., Awaitable[None]]:
    """The work of a task until the file appears, which makes it fail."""

    async def run(*arguments: Any) -> None:
        order = Path(sys.argv[sys.argv.index("--config") + 1]).with_name(f"fail-{name}")
        working = asyncio.ensure_future(work(*arguments))
        try:
            while not order.exists():
                await asyncio.sleep(0.02)
        finally:
            working.cancel()
        order.read_bytes()
        order.unlink()
        raise OverflowError("cannot convert float infinity to integer")

    return run


if __name__ == "__main__":
    # the init process restarts this program
    python_command._MAIN = Path(__file__).resolve()
    NodeProber.probe_absent_nodes = failing(NodeProber.probe_absent_nodes, "absent-nodes")
    ClusterSync._read = failing(ClusterSync._read, "cluster-state")  # type: ignore[method-assign, assignment]
    background.MIN_UPTIME_S = 0.0
    sys.exit(main())
