"""The clients' time to the first token with and without yrnode's test requests, while the KV cache is nearly full.

One rank of the Ascend lab serves all rounds, and `yrnode apply` switches the tests on and off in between.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from pathlib import Path

from tests.support import ascend, full_cache, vllm
from tests.support.ascend_cluster import READY_S
from tests.support.ascend_releases import RELEASES, WITH_STORE
from tests.support.cluster_file import ClusterFile
from tests.support.counting_client import stream_answer
from tests.support.node import yrnode
from tests.support.revisions import run_command
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

ROUNDS = 3
ROUND_S = 35.0
"""Each check is due at least once in this time."""
SETTLE_S = 5.0
"""For the first prompts of the checks that have been switched on."""
FREE_BLOCKS = 8
"""Enough for a client, but not for a long test prompt."""
CHECKS = {"with tests": {}, "without tests": {"rank.canary": {"mode": "off"}, "rank.generate": {"mode": "off"}}}


def time_first_tokens(base: str) -> tuple[list[float], float]:
    """Return the seconds of each request of one round, and the usage of the KV cache at its beginning."""
    endpoint = {"url": f"{base}/v1", "models": [full_cache.MODEL]}
    times = []
    with full_cache.fill_cache(base, FREE_BLOCKS):
        usage = parse_engine_metrics(vllm.page(base)).cache_usage
        end = time.monotonic() + ROUND_S
        while time.monotonic() < end:
            times.append(stream_answer(endpoint, 2))
    return times, usage


def describe_times(times: list[float]) -> str:
    return f"{len(times)} requests, median {statistics.median(times):.3f} s, worst {max(times):.3f} s"


def compare_rounds(file: ClusterFile) -> None:
    totals: dict[str, list[float]] = {name: [] for name in CHECKS}
    with yrnode(file) as node:
        node.wait_ready(READY_S)
        base = vllm.url(node, full_cache.RANK)
        for name in [*CHECKS] * ROUNDS:
            node.config.write_text(str(file.changed({"checks": CHECKS[name]})))
            run_command(node, "apply")
            time.sleep(SETTLE_S)
            times, usage = time_first_tokens(base)
            totals[name] += times
            canary = node.component(full_cache.RANK)["checks"]["canary"]["detail"]
            print(f"{name}: {describe_times(times)}; KV cache {usage:.0%} full; canary: {canary}", flush=True)
    for name, times in totals.items():
        print(f"all rounds {name}: {describe_times(times)}")


def main() -> None:
    release = [release for release in RELEASES if release in WITH_STORE][-1]
    print(f"vllm-ascend {release}, steps of {full_cache.STEP_S:g} s")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        lab = ascend.create_lab(release, Path(directory))
        compare_rounds(full_cache.build_file(lab))


if __name__ == "__main__":
    main()
