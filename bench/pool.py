"""What the guard of a KV pool adds to a request that misses the pool.

Two replicas of the Ascend lab use Mooncake's real store. One of them runs without the guard. Needs root.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path

from tests.support import ascend
from tests.support.ascend import AscendLab
from tests.support.ascend_releases import NEWEST
from tests.support.block_cluster import RIGHT, A, B, create_text
from tests.support.pool_cluster import pool_cluster

PROMPT_BLOCKS = (2.2, 32.2)
ROUNDS = 60
MAX_RATIO = 1.05

Times = dict[tuple[float, bool], list[float]]
"""The seconds until the first token, by the prompt's blocks and by whether the replica has the guard."""


def measure_misses(lab: AscendLab, unguarded_group: str, times: Times) -> None:
    changes = {
        f"groups.{unguarded_group}.env.ASCEND_LAB_UNGUARDED": "1",
        # A step that takes no time cannot hide the guard's.
        "env.ASCEND_LAB_STEP_SECONDS": "0",
    }
    with pool_cluster(lab, "mooncake", changes) as cluster:
        cluster.wait_until_shared()
        for blocks in PROMPT_BLOCKS:
            for group, base in (("a", A), ("b", B)) * ROUNDS:
                response = cluster.complete(base, create_text(blocks), tokens=1)
                if response.result != RIGHT:
                    sys.exit(f"a response was not right: {response}")
                times.setdefault((blocks, group != unguarded_group), []).append(response.pause_s)


def main() -> None:
    print(f"vllm-ascend {NEWEST}")
    times: Times = {}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        lab = ascend.create_lab(NEWEST, Path(directory))
        # The replicas take turns, because their places in the cluster differ.
        for group in "ab":
            measure_misses(lab, group, times)
    ratios = []
    for blocks in PROMPT_BLOCKS:
        guarded, unguarded = (statistics.median(times[blocks, has_guard]) for has_guard in (True, False))
        ratios.append(guarded / unguarded)
        print(f"{blocks:.0f} blocks: {guarded * 1e3:.1f} ms with the guard, {unguarded * 1e3:.1f} ms without it")
    if max(ratios) > MAX_RATIO:
        sys.exit(f"a miss takes {max(ratios):.2f} times as long with the guard, and the target is {MAX_RATIO}")


if __name__ == "__main__":
    main()
