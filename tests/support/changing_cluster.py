"""Real nodes that each have their own copy of the cluster file, for tests that change the configuration."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import Changes, ClusterFile, cluster_file, fake_group, free_everywhere, name_nodes
from tests.support.node import RunningNode, Stack
from tests.support.revisions import get_target, run_command

SEQS = "groups.serve.args.max-num-seqs"
"""A flag whose change needs a rollout, and keeps the cache valid. It begins as 8."""


class NodeWithOwnFile(RunningNode):
    def __init__(self, file: ClusterFile | str, name: str = "", where: Path | None = None) -> None:
        super().__init__(file, name, where)
        self.config = self.config.rename(self.dir / f"{name}.yaml")
        self._which = ("--config", str(self.config), "--node", name)


class ChangingCluster(RunningCluster):
    """`file`: what `apply` applies next. `port`: of the group serve; the next seven are free too."""

    def __init__(self, nodes: int, ranks: Mapping[str, int], *, cache: bool) -> None:
        first = free_everywhere(nodes, 12)
        self.port = first + 4
        serve = fake_group(ranks, self.port, cache=cache, args={"max-num-seqs": 8})
        self.file = cluster_file(nodes, cache=cache, first=first, groups={"serve": serve})
        super().__init__(self.file, name_nodes(nodes), NodeWithOwnFile)

    def change(self, changes: Changes) -> None:
        self.file = self.file.changed(changes)

    def write_file(self, on: str, changes: Changes | None = None) -> None:
        """Only this node's copy gets the `changes`."""
        self[on].config.write_text(str(self.file.changed(changes or {})))

    def distribute_file(self) -> None:
        for name in self.nodes:
            self.write_file(name)

    def apply(self, *options: str, on: str = "n0", code: int = 0) -> str:
        """Only that node gets the file."""
        self.write_file(on)
        self.wait("etcd", lambda: get_config(self[on]).get("blocker") == "")
        return run_command(self[on], "apply", *options, code=code)

    def list_running(self) -> list[RunningNode]:
        return [node for node in self.nodes.values() if node.process and node.process.poll() is None]

    def wait_for_config(self, **expected: object) -> None:
        """On all nodes that run. They also are registered, and accept changes."""
        for node, other in itertools.permutations(self.list_running(), 2):
            self.wait(f"{other.name} registered", partial(is_registered, other.name, node), 90)
        items = {"blocker": "", "waiting_for": "", **expected}.items()
        self.wait(f"{expected}", lambda: all(items <= get_config(node).items() for node in self.list_running()), 90)

    def wait_for_target(self, name: str = "serve", **expected: object) -> None:
        """On all nodes that run. By default, the target also is ready."""
        items = {"progress": "ready", **expected}.items()
        self.wait_for_config()
        self.wait(
            f"{name} with {expected}",
            lambda: all(items <= get_target(node, name).items() for node in self.list_running()),
            120,
        )

    def wait_for_status(self, on: str, *parts: str) -> None:
        """Wait until the output of `yrnode status` has all parts."""

        def read_status() -> str:
            output = self[on].cli("status").stdout
            return output if all(part in " ".join(output.split()) for part in parts) else ""

        print(self.wait(f"status with {parts}", read_status))

    def wait_for_event(self, on: str, message: str) -> None:
        self.wait(f"event {message!r}", lambda: any(message in event["message"] for event in self[on].events()))

    def restart_by_fault(self, on: str) -> None:
        """Kill a rank of serve, and wait for the next generation."""
        node = self[on]
        node.wait("ranks", lambda: {view["state"] for view in node.status()["components"].values()} == {"ready"})
        generation = node.status()["groups"]["serve"]["generation"]
        os.kill(next(pid for name, pid in node.pids().items() if name.startswith("rank/serve")), signal.SIGKILL)
        self.wait("restart", lambda: self.get_generations() == {(generation + 1, "running")})
        self.wait_for_target()

    def power_off(self, name: str) -> None:
        self[name].kill_everything()

    def run_steps(self, *steps: Callable[[ChangingCluster], None]) -> None:
        for step in steps:
            print(f"=== {step.__name__}")
            step(self)


def is_registered(name: str, observer: RunningNode) -> bool:
    """Also true for a node that no revision of the observer uses."""
    peers = observer.status().get("peers")
    return peers is not None and (name not in peers or bool(peers[name]["up"]))


def get_config(node: RunningNode) -> dict[str, Any]:
    return node.status().get("config", {})


def changing_cluster(
    nodes: int, ranks: Mapping[str, int], *, cache: bool = False
) -> AbstractContextManager[ChangingCluster]:
    """No node is started yet."""
    return supervise(ChangingCluster(nodes, ranks, cache=cache))


@contextlib.contextmanager
def supervise(cluster: Stack) -> Iterator[Stack]:
    """No daemon may log a traceback. A failed test shows the status of each node."""
    try:
        yield cluster
        assert not any("Traceback" in output.read_text() for output in cluster.dir.glob("out*.log"))
    except AssertionError:
        print(*(node.cli("status").stdout for node in cluster.list_running()), sep="\n")
        raise
    finally:
        cluster.print_output()
        cluster.close()
