"""The settings of all measurements, and nodes that are checked for leftovers in /dev/shm."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.support import vllm
from tests.support.cluster_file import ClusterFile


@dataclass(frozen=True)
class Measurements:
    """`env`: of the vLLM on CPU. `pairs`: repetitions of a comparison. `leftovers`: the files in /dev/shm that each
    check has found."""

    env: dict[str, str]
    pairs: int
    leftovers: list[set[str]] = field(default_factory=list)

    @contextlib.contextmanager
    def run_node(self, file: ClusterFile) -> Iterator[vllm.RealNode]:
        """Run a cluster file. The node is ready when the block begins."""
        with vllm.running(file) as node:
            yield node
            left = node.shm.left()
        self.leftovers.append(left | node.shm.left())
