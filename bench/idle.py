"""`make bench ONLY=idle`: the CPU time and memory of an idle daemon, with etcd, a cache worker and two fake ranks.

The daemon of the last release runs at the same time, because the speed of shared cores varies.
"""

from __future__ import annotations

import compileall
import contextlib
import time

import psutil

from bench.about import ROOT
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.releases import LAST_RELEASE, build_release, use_datasystem

READY_S = 120
SETTLE_S = 12
"""The engine processes of a rank are recorded for 10 s after it is ready."""
SCRAPES = 2
SCRAPE_PERIOD_S = 15


def read_use(node: RunningNode) -> tuple[float, float]:
    """Return the daemon's CPU seconds, and its resident memory in MiB."""
    assert node.process is not None
    daemon = psutil.Process(node.process.pid)
    cpu = daemon.cpu_times()
    return cpu.user + cpu.system, daemon.memory_info().rss / 2**20


def measure(nodes: dict[str, RunningNode]) -> None:
    before = {name: read_use(node) for name, node in nodes.items()}
    began = time.monotonic()
    for _ in range(SCRAPES):
        time.sleep(SCRAPE_PERIOD_S)
        for node in nodes.values():
            code, text = node.get("/metrics")
            assert code == 200, text
    elapsed_s = time.monotonic() - began
    print("| daemon | % of a core | MiB |\n|---|---|---|")
    for name, node in nodes.items():
        cpu_s, memory_mib = read_use(node)
        print(f"| {name} | {100 * (cpu_s - before[name][0]) / elapsed_s:.1f} | {memory_mib:.0f} |")


def main() -> None:
    # An installation has its bytecode too.
    compileall.compile_dir(ROOT / "yrnode", quiet=1)
    programs = {"this checkout": RunningNode.program, LAST_RELEASE: build_release(LAST_RELEASE) / "yrnode"}
    with contextlib.ExitStack() as stack:
        files = {name: node_file(cache=True).for_earlier_release().changed(use_datasystem()) for name in programs}
        nodes = {name: stack.enter_context(yrnode(files[name], start=False)) for name in programs}
        for name, node in nodes.items():
            node.program = programs[name]
            node.start()
        for node in nodes.values():
            node.wait_ready(READY_S)
        time.sleep(SETTLE_S)
        measure(nodes)


if __name__ == "__main__":
    main()
