"""Several real `yrnode run` on one host, each on a loopback address of its own, sharing one cluster file."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from tests.support.cluster_file import ClusterFile, name_nodes
from tests.support.node import RunningNode, manage
from tests.support.waiting import wait_until


class RunningCluster:
    """`nodes` by name, all below one directory."""

    def __init__(
        self, file: ClusterFile | str, names: Sequence[str], kind: Callable[..., RunningNode] = RunningNode
    ) -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="yrc-", dir="/tmp"))
        self.nodes = {name: kind(file, name, self.dir) for name in names}

    def __getitem__(self, name: str) -> RunningNode:
        return self.nodes[name]

    def start(self) -> None:
        for node in self.nodes.values():
            node.start()

    def wait(self, what: str, condition: Callable[[], Any], seconds: float = 60.0) -> Any:
        """Return the first true value, or fail with the end of each daemon's output."""

        def poll() -> Any:
            if value := condition():
                return value
            ended = [n.name for n in self.nodes.values() if n.process and n.process.poll() not in (None, 0, -9)]
            if ended:
                raise AssertionError(f"no {what}, because {', '.join(ended)} ended:\n{self.tail()}")

        return wait_until(poll, seconds, lambda: f"no {what}:\n{self.tail()}")

    def tail(self) -> str:
        return "\n".join(f"--- {name}\n{node.tail()}" for name, node in self.nodes.items())

    def print_output(self) -> None:
        """All that the daemons have written, for the report of a failed test."""
        print(*(f"--- {log.name}\n{log.read_text()}" for log in sorted(self.dir.glob("out*.log"))), sep="\n")

    def wait_ready(self, seconds: float = 120.0) -> None:
        self.wait("ready", lambda: all(n.status()["ready"] for n in self.nodes.values()), seconds)

    def get_generations(self, group: str = "serve") -> set[tuple[int, str]]:
        """The generation and state of a group, as each daemon that responds reports them."""
        found = [n.status()["groups"].get(group) for n in self.nodes.values()]
        return {(g["generation"], g["state"]) for g in found if g}

    def get_running_generation(self, group: str = "serve") -> int:
        """The generation that all daemons report to be running."""
        ((generation, state),) = self.get_generations(group)
        assert state == "running"
        return generation

    def is_serving(self, *groups: str) -> bool:
        """Whether all nodes are ready and report the same of each group (default: serve)."""
        return all(n.status()["ready"] for n in self.nodes.values()) and all(
            len(self.get_generations(g)) == 1 for g in groups or ("serve",)
        )

    def list_restarts(self, group: str = "serve") -> list[int]:
        """The generations that began with a restart, once for each different cause that the nodes report."""
        events = (e for node in self.nodes.values() for e in node.events() if e["type"] == "group-restarting")
        return [
            generation for generation, _ in {(e["generation"], e["message"]) for e in events if e["target"] == group}
        ]

    def pids(self, kind: str = "") -> dict[str, int]:
        """By "node component", for components whose name begins with `kind`."""
        return {
            f"{name} {c}": pid
            for name, node in self.nodes.items()
            for c, pid in node.pids().items()
            if c.startswith(kind)
        }

    def close(self) -> None:
        for node in self.nodes.values():
            if node.process is not None and node.process.poll() is None:
                node.process.terminate()
        for node in self.nodes.values():
            node.close()
        shutil.rmtree(self.dir, ignore_errors=True)


def cluster(
    file: ClusterFile | str, nodes: int, *, start: bool = True, ready: bool = False
) -> AbstractContextManager[RunningCluster]:
    return manage(RunningCluster(file, name_nodes(nodes)), start=start, ready=ready)
