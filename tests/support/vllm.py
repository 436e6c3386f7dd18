"""A node whose ranks are real `vllm serve` on CPU: the lab of `make vllm-lab`."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_file import ClusterFile, node_file
from tests.support.node import RunningNode, open_url
from tests.support.waiting import scale
from yrnode.process import process_table
from yrnode.process.instance import SHARED_MEMORY_PREFIXES, list_mapped_memory

LAB = os.environ.get("YRNODE_VLLM_LAB", "")
READY_S = 600.0
"""For a group of two ranks on two busy cores."""
_NOT_FOR_RANKS = ("PATH", "MODELS", "COMMON", "PWD", "SHLVL", "_")
ARGS = {"max-model-len": 512, "max-num-seqs": 4, "max-num-batched-tokens": 512, "enforce-eager": True}


def lab_env() -> dict[str, str]:
    """What the lab's env.sh sets."""
    if not LAB:
        pytest.skip("YRNODE_VLLM_LAB is not set; use make test-release")
    script = ["bash", "-c", ". $0/env.sh; env -0", LAB]
    done = subprocess.run(script, capture_output=True, text=True, check=True, env={"PATH": "/usr/bin:/bin"})
    return dict(w.split("=", 1) for w in done.stdout.split("\0") if "=" in w)


def select_rank_env(lab: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in lab.items() if name not in _NOT_FOR_RANKS}


def real(lab: dict[str, str], *, model: str = "tiny-dense", ranks: int = 1, **keys: Any) -> ClusterFile:
    """One node with real ranks; more than one needs `tiny-moe`. `keys`: as for `with_vllm`."""
    return with_vllm(node_file(ranks), lab, model=model, **keys)


def with_vllm(
    file: ClusterFile, lab: dict[str, str], *, model: str, args: dict[str, Any] | None = None, **keys: Any
) -> ClusterFile:
    """Give the group serve real ranks, and these `keys`. `model`: one of the lab, or an absolute path."""
    group = file["groups"]["serve"] | {
        "model": Path(lab["MODELS"], model),
        "args": {"served-model-name": "tiny", **ARGS, "dtype": "float32", **(args or {})},
        "env": select_rank_env(lab),
        "start_timeout": "10m",
    }
    return file.changed({"bin.vllm": f"{LAB}/venv/bin/vllm", "groups.serve": group | keys})


def url(node: RunningNode, rank: str) -> str:
    return node.component(rank)["checks"]["health"]["detail"].partition("/health")[0]


def ask(base: str, seconds: float, **body: Any) -> dict[str, Any]:
    """Request a completion with a unique prompt."""
    request = {"model": "tiny", "prompt": f"{time.time_ns()}", "max_tokens": 4, "ignore_eos": True, **body}
    headers = {"Content-Type": "application/json"}
    call = urllib.request.Request(f"{base}/v1/completions", json.dumps(request).encode(), headers)
    with open_url(call, timeout=seconds) as answer:
        return json.load(answer)


def page(base: str) -> bytes:
    with open_url(f"{base}/metrics", timeout=scale(10)) as answer:
        return answer.read()


def series(text: bytes) -> dict[str, str]:
    """vLLM's series of a page of metrics, without histograms' buckets."""
    lines = [x for x in text.decode().splitlines() if x.startswith("vllm:") and "_bucket{" not in x]
    return dict(x.rpartition(" ")[::2] for x in lines)


def read_external_hits(base: str) -> float:
    """Return how many tokens a rank has found in the external cache since its start."""
    found = series(page(base))
    counts = [float(found[name]) for name in found if name.startswith("vllm:external_prefix_cache_hits_total")]
    assert counts, f"{base} does not count external hits"
    return sum(counts)


def load(base: str) -> int:
    with open_url(f"{base}/load", timeout=scale(10)) as answer:
        return json.load(answer)["server_load"]


def session(leader: int) -> list[process_table.ProcessInfo]:
    return [p for p in process_table.list_processes() if p.session_id == leader and p.state not in "ZX"]


def member(node: RunningNode, rank: str, title: str) -> process_table.ProcessInfo:
    """Find the rank's process whose title contains this text. An empty text selects `vllm serve` itself."""
    leader = node.pids()[rank]
    return next(p for p in session(leader) if (title in p.comm if title else p.pid == leader))


def check(node: RunningNode, rank: str, name: str) -> tuple[str, str]:
    found = node.component(rank)["checks"][name]
    return found["status"], found["detail"]


def generation(node: RunningNode) -> int:
    return node.status()["groups"]["serve"]["generation"]


class Shm:
    """While the block runs: the files in /dev/shm that processes of this node were seen to map.

    Other users of this machine may run engines too, so the content of the directory alone proves nothing.
    """

    def __init__(self, node: RunningNode) -> None:
        self.ours: set[str] = set()
        self.leaders: set[int] = set()
        """Sessions that are the node's although their processes show no mark."""
        self._home = str(node.dir / "state")
        self._others = _in_shm()
        self._searches: Counter[tuple[str, int]] = Counter()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._done.wait(0.3):
            self._record_mapped_files()

    def _record_mapped_files(self) -> None:
        new = _in_shm() - self.ours - self._others
        # A file is mapped as soon as it is created. Searching forever for those of other nodes would slow the ranks.
        leader_count = len(self.leaders)
        new = {path for path in new if self._searches[path, leader_count] < 10}
        self._searches.update((path, leader_count) for path in new)
        for proc in process_table.list_processes() if new else ():
            if proc.session_id in self.leaders or process_table.read_marks(proc.pid)[1] == self._home:
                with contextlib.suppress(OSError):
                    self.ours |= paths_mapped(proc.pid) & new

    def left(self) -> set[str]:
        """Files that exist although no process maps them."""
        found = self.ours & _in_shm()
        for proc in process_table.list_processes():
            with contextlib.suppress(OSError):
                found -= paths_mapped(proc.pid)
        return found

    def __enter__(self) -> Shm:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()


class RealNode(RunningNode):
    shm: Shm


@contextlib.contextmanager
def running(file: ClusterFile) -> Iterator[RealNode]:
    """The node with real ranks, ready."""
    node = RealNode(file)
    try:
        with Shm(node) as node.shm:
            node.start()
            began = time.monotonic()
            node.wait_ready(READY_S)
            print(f"\nreal ranks and all below ready after {time.monotonic() - began:.0f} s")
            yield node
    finally:
        node.close()


def paths_mapped(pid: int) -> set[str]:
    return {segment.path for segment in list_mapped_memory(pid)}


def _in_shm() -> set[str]:
    return {str(p) for p in Path("/dev/shm").iterdir() if str(p).startswith(SHARED_MEMORY_PREFIXES)}
