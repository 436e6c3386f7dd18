"""The settings of all measurements, and nodes that are checked for leftovers in /dev/shm."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.support import vllm


@dataclass(frozen=True)
class Measurements:
    """`env`: of the vLLM on CPU. `pairs`: repetitions of a comparison. `leftovers`: the files in /dev/shm that each
    check has found."""

    env: dict[str, str]
    pairs: int
    leftovers: list[set[str]] = field(default_factory=list)

    @contextlib.contextmanager
    def run_node(self, text: str) -> Iterator[vllm.RealNode]:
        """Run a cluster file without its datasystem. The node is ready when the block begins."""
        with vllm.running(re.sub(r"datasystem: .*", "datasystem: false", text)) as node:
            yield node
            left = node.shm.left()
        self.leftovers.append(left | node.shm.left())
