"""Restarts of one rank of the real vllm-ascend after a killed engine, in the lab without an NPU.

All rows are compared with the same bare start, which spawns its processes as vLLM does by default. All nodes and the
bare start share one directory of compiled files, which the first start has filled.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Set
from pathlib import Path

from bench.result import Row
from bench.serve_again.lab import Measurements
from bench.serve_again.restarts import compare_starts
from tests.support import ascend
from tests.support.ascend_releases import RELEASES
from tests.support.cluster_file import ClusterFile, node_file

ALL = "serve-again-ascend"
NAMES = KILLED, STANDBY, FORK = f"{ALL}-killed", f"{ALL}-standby", f"{ALL}-fork"
FLAGS = {"served-model-name": "tiny", "quantization": "ascend", "max-model-len": 8192}


def measure(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        release = ascend.create_lab(RELEASES[-1], Path(directory))
        standbys = {
            STANDBY: build_cluster(release, standby=True),
            FORK: build_cluster(release, standby=True, VLLM_WORKER_MULTIPROC_METHOD="fork"),
        }
        with lab.run_node(build_cluster(release)) as node:
            yield from compare_starts(lab, names, (KILLED, node), standbys)


def build_cluster(release: ascend.AscendLab, *, standby: bool = False, **variables: str) -> ClusterFile:
    changes = {
        "bin.vllm": release.vllm,
        "groups.serve.model": release.get_model(),
        "groups.serve.env": ascend.RANK_ENV | ascend.STANDBY_ENV | variables,
        "groups.serve.standby": standby,
        "restarts.compile_dir": release.dir / "compiled",
    }
    return node_file(ranks=1, args=FLAGS).changed(changes)
