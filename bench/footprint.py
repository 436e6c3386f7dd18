"""The cost of the light commands and of `yrnode run --init`, and of a flood of requests for the daemon."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Set

import psutil

from bench.proc import rss_mib
from bench.result import Row
from tests.support.cluster_file import node_file
from tests.support.flood import flooded
from tests.support.node import BIN, yrnode

NAMES = ("help", "probe", "init-rss", "flood-status", "flood-rss")
RUNS = 10


def measure(wanted: Set[str]) -> Iterator[Row]:
    yield Row("help", _repeat(lambda: subprocess.run([BIN / "yrnode", "--help"], capture_output=True, check=True)))
    # The shell appends the flag, and becomes the init.
    with yrnode(node_file(ranks=1), start=False) as node:
        node.start(prefix=("sh", "-c", 'exec "$@" --init', "sh"))
        node.wait_ready()
        assert node.process is not None
        yield Row("probe", _repeat(lambda: node.cli("probe", "live").check_returncode()))
        yield Row("init-rss", (rss_mib(node.process.pid),))
        (daemon,) = (child.pid for child in psutil.Process(node.process.pid).children())
        before = rss_mib(daemon)
        with flooded(node):
            yield Row("flood-status", _repeat(lambda: node.cli("status", timeout=60).check_returncode()))
        yield Row("flood-rss", (rss_mib(daemon) - before,))


def _repeat(run: Callable[[], object]) -> tuple[float, ...]:
    """The milliseconds of each run."""
    took = []
    for _ in range(RUNS):
        began = time.monotonic()
        run()
        took.append((time.monotonic() - began) * 1000)
    return tuple(took)
