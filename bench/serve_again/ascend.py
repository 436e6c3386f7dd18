"""Restarts of one rank of the real vllm-ascend after a killed engine, in the lab without an NPU.

All rows are compared with the same bare start, which spawns its processes as vLLM does by default. All nodes and the
bare start share one directory of compiled files, which the first start has filled.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Set
from pathlib import Path

from bench.result import Row
from bench.serve_again.lab import Measurements
from bench.serve_again.restarts import compare_starts
from tests.ci.parts import RELEASES
from tests.support import ascend
from tests.support.node import cluster_text

ALL = "serve-again-ascend"
NAMES = KILLED, STANDBY, FORK = f"{ALL}-killed", f"{ALL}-standby", f"{ALL}-fork"
FLAGS = "served-model-name: tiny, quantization: ascend, max-model-len: 8192"


def measure(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        release = ascend.create_lab(RELEASES[-1], Path(directory))
        standbys = {
            STANDBY: build_cluster(release, standby=True),
            FORK: build_cluster(release, standby=True, VLLM_WORKER_MULTIPROC_METHOD="fork"),
        }
        with lab.run_node(build_cluster(release)) as node:
            yield from compare_starts(lab, names, (KILLED, node), standbys)


def build_cluster(release: ascend.AscendLab, *, standby: bool = False, **variables: str) -> str:
    text = cluster_text(ranks=1, more=f"restarts: {{compile_dir: {release.dir / 'compiled'}}}")
    text = text.replace("[python, -m, yrnode.fake_vllm]", str(release.vllm))
    text = text.replace("served-model-name: demo", FLAGS).replace("model: demo", f"model: {release.get_model()}")
    keys = f"env: {json.dumps(ascend.RANK_ENV | ascend.STANDBY_ENV | variables)}\n    standby: {json.dumps(standby)}"
    return text.replace("kv_connector: {ascend_store: {}}", keys)
