"""Real nodes that each have their own copy of the cluster file, for tests that change the configuration."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.cluster import RunningCluster, cluster_of, free_everywhere, name_nodes
from tests.support.node import RunningNode, Stack
from tests.support.revisions import get_target, remove_datasystem, run_command


class NodeWithOwnFile(RunningNode):
    def __init__(self, text: str, name: str = "", where: Path | None = None) -> None:
        super().__init__(text, name, where)
        self.config = self.config.rename(self.dir / f"{name}.yaml")
        self._which = ("--config", str(self.config), "--node", name)


class ChangingCluster(RunningCluster):
    """`text`: what was last applied. `port`: of the group serve; the next seven are free too."""

    def __init__(self, nodes: int, ranks: str, *, datasystem: bool) -> None:
        first = free_everywhere(nodes, 12)
        self.port = first + 4
        group = f"\n  serve:\n    ranks: {{{ranks}}}\n    port: {self.port}\n    model: demo"
        group += "\n    args: {served-model-name: demo, max-num-seqs: 8}\n    kv_connector: {ascend_store: {}}"
        text = cluster_of(nodes, groups=group, first=first)
        self.text = text if datasystem else remove_datasystem(text)
        super().__init__(self.text, name_nodes(nodes), NodeWithOwnFile)

    def edit(self, old: str, new: str) -> None:
        assert old in self.text
        self.text = self.text.replace(old, new)

    def distribute_file(self) -> None:
        for node in self.nodes.values():
            node.config.write_text(self.text)

    def get_node_line(self, name: str) -> str:
        return next(line for line in self.text.splitlines(keepends=True) if line.startswith(f"  {name}: "))

    def apply(self, *options: str, on: str = "n0", code: int = 0) -> str:
        """Only that node's file gets the text."""
        self[on].config.write_text(self.text)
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


def changing_cluster(nodes: int, ranks: str, *, datasystem: bool = False) -> AbstractContextManager[ChangingCluster]:
    """No node is started yet."""
    return supervise(ChangingCluster(nodes, ranks, datasystem=datasystem))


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
