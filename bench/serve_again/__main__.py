"""`make bench ONLY=serve-again`: how soon a real vLLM answers again after its engine was killed.

The nodes of a program and its bare start share their compiled files, which the first start has created.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from bench.serve_again.restarts import PLAIN, Restart, compare_starts
from tests.support import ascend, vllm
from tests.support.ascend_releases import NEWEST
from tests.support.cluster_file import node_file

ASCEND_FLAGS = {"served-model-name": "tiny", "quantization": "ascend", "max-model-len": 8192}


def list_cpu_restarts(directory: Path) -> dict[str, Restart]:
    """Two data-parallel ranks of vLLM on CPU."""
    lab = vllm.lab_env()
    return {
        PLAIN: Restart(vllm.real(lab, model="tiny-moe", ranks=2), target=1.1),
        "standby": Restart(vllm.real(lab, model="tiny-moe", ranks=2, standby=True), target=0.85),
    }


def list_ascend_restarts(directory: Path) -> dict[str, Restart]:
    """One rank of the newest vllm-ascend, in the lab without an NPU."""
    lab = ascend.create_lab(NEWEST, directory)

    def build(target: float, *, standby: bool, **variables: str) -> Restart:
        changes = {
            "bin.vllm": lab.vllm,
            "groups.serve.model": lab.get_model(),
            "groups.serve.env": ascend.RANK_ENV | ascend.STANDBY_ENV | variables,
            "groups.serve.standby": standby,
            "restarts.compile_dir": lab.dir / "compiled",
        }
        return Restart(node_file(ranks=1, args=ASCEND_FLAGS).changed(changes), target)

    return {
        PLAIN: build(1.0, standby=False),
        "standby": build(0.3, standby=True),
        "fork": build(0.1, standby=True, VLLM_WORKER_MULTIPROC_METHOD="fork"),
    }


PROGRAMS = {"ascend": list_ascend_restarts, "cpu": list_cpu_restarts}


def main() -> None:
    parser = argparse.ArgumentParser(prog="make bench ONLY=serve-again")
    parser.add_argument("--only", choices=PROGRAMS, help="measure one of the programs")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="default: %(default)s")
    options = parser.parse_args()
    for name in [options.only] if options.only else PROGRAMS:
        print(f"== {name}", flush=True)
        with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
            print(*compare_starts(PROGRAMS[name](Path(directory)), options.rounds), sep="\n")


if __name__ == "__main__":
    # An exception, so that everything that was started is also ended.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(1))
    main()
