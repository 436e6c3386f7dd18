"""Write docs/reference/examples.md: what `yrnode status` and `yrnode incidents` print during six real faults.

`make examples` starts two nodes on this machine with a real etcd, real datasystem workers and the fake vLLM, causes
one fault after another, and records the output of both commands as it is printed.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
from ruamel.yaml import YAML

from yrnode.cli.client import DaemonClient, locate_daemon
from yrnode.cli.main import main as run_command
from yrnode.demo.stack import DemoStack
from yrnode.model.errors import CommandFailed, UsageError

PAGE = Path(__file__).parent / "reference/examples.md"
READY_TIMEOUT_S = 180.0
FAULT_TIMEOUT_S = 60.0
POLL_S = 0.3
INTRODUCTION = """\
# Examples

What `yrnode status` and `yrnode incidents` print during six faults. Two nodes, `n0` and `n1`, run one rank of the
group `serve` each; etcd runs on `n0`. This page is written by `make examples`, which causes each fault on a real
stack. The commands always run on the node that does not have the fault.
"""


@dataclass(frozen=True)
class Example:
    """A fault, and the moment at which the output is recorded."""

    title: str
    cause: Callable[[Nodes], None]
    is_visible: Callable[[Nodes], bool]
    observer: str
    explanation: str


class Nodes:
    """The daemons of a demo stack, controlled by the command line as an operator does it."""

    def __init__(self, stack: DemoStack) -> None:
        self._stack = stack
        self.obstacles = contextlib.ExitStack()

    def run(self, node: str, *words: str) -> str:
        """In this process: a short incident may be over before a new interpreter has started."""
        with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
            run_command([*words, "--config", str(self._stack.config), "--node", node])
        return output.getvalue().replace(str(self._stack.dir), "/var/lib/yrnode").replace(sys.executable, "python")

    def get_status(self, node: str) -> dict[str, Any]:
        arguments = argparse.Namespace(config=str(self._stack.config), node=node)
        try:
            status: dict[str, Any] = DaemonClient(locate_daemon(arguments)).get_json("/status")
        except (CommandFailed, UsageError):
            return {}
        return status

    def get_component(self, node: str, name: str) -> dict[str, Any]:
        component: dict[str, Any] = self.get_status(node).get("components", {}).get(name, {})
        return component

    def get_incident(self, node: str) -> dict[str, Any]:
        return next(iter(self.get_status(node).get("incidents", ())), {})

    def are_ready(self) -> bool:
        statuses = (self.get_status(daemon.node) for daemon in self._stack.daemons)
        return all(status.get("ready") and not status["incidents"] and not status["problems"] for status in statuses)

    def take_port(self, node: str, rank: str) -> None:
        """Kill the rank, and listen on its port before it starts again."""
        server = psutil.Process(self.get_component(node, rank)["pid"])
        address = next(c.laddr for c in server.net_connections() if c.status == psutil.CONN_LISTEN)
        daemon = server.parents()[0]
        daemon.suspend()
        try:
            server.kill()
            wait_until(lambda: self._listen(address), FAULT_TIMEOUT_S, "the release of the port")
        finally:
            daemon.resume()

    def _listen(self, address: tuple[Any, ...]) -> bool:
        try:
            self.obstacles.enter_context(socket.create_server(address))
        except OSError:
            return False
        return True

    def signal_component(self, node: str, name: str, number: signal.Signals) -> None:
        os.kill(self.get_component(node, name)["pid"], number)

    def freeze_engine(self, node: str, rank: str) -> None:
        """Stop the rank's engine process, but not the API server in front of it."""
        server = psutil.Process(self.get_component(node, rank)["pid"])
        engine = next(p for p in server.children(recursive=True) if "EngineCore" in " ".join(p.cmdline()))
        engine.send_signal(signal.SIGSTOP)

    def power_off(self, node: str) -> None:
        """Kill the node's daemon and then everything that it has started, as a power failure does."""
        daemon = next(d for d in self._stack.daemons if d.node == node)
        pids = [c["pid"] for c in self.get_status(node)["components"].values() if c["pid"]]
        children = [p for pid in pids for p in (*psutil.Process(pid).children(recursive=True), psutil.Process(pid))]
        daemon.process.kill()
        daemon.process.wait()
        for process in children:
            if process.is_running():
                process.kill()


EXAMPLES = (
    Example(
        "A rank is killed",
        lambda nodes: nodes.signal_component("n1", "rank/serve/1", signal.SIGKILL),
        lambda nodes: nodes.get_component("n0", "rank/serve/0").get("state") == "starting",
        "n0",
        "Both ranks restart, because the ranks of a group work in lockstep. Both nodes name the one that was killed.",
    ),
    Example(
        "Another program takes the port of a rank",
        lambda nodes: nodes.take_port("n0", "rank/serve/0"),
        lambda nodes: bool(nodes.get_incident("n1").get("obstacle")),
        "n1",
        "The incident keeps its first cause and names the present obstacle. It ends when the port is free again.",
    ),
    Example(
        "An engine is frozen",
        lambda nodes: nodes.freeze_engine("n1", "rank/serve/1"),
        lambda nodes: nodes.get_component("n0", "rank/serve/0").get("state") == "starting",
        "n0",
        "The API server still answers `/health`. A stopped process and an unanswered test request prove the hang.",
    ),
    Example(
        "A cache worker is killed",
        lambda nodes: nodes.signal_component("n1", "worker", signal.SIGKILL),
        lambda nodes: bool(nodes.get_incident("n0")),
        "n0",
        "The worker restarts alone. The ranks keep serving and use the cache again when it is back.",
    ),
    Example(
        "etcd does not answer",
        lambda nodes: nodes.signal_component("n0", "etcd", signal.SIGSTOP),
        lambda nodes: nodes.get_status("n1").get("etcd", {}).get("available") is False,
        "n1",
        "Nothing that serves is stopped. yrnode on `n0` finds the frozen etcd after some seconds and restarts it.",
    ),
    Example(
        "yrnode and all components of a node are killed",
        lambda nodes: nodes.power_off("n1"),
        lambda nodes: bool(nodes.get_incident("n0").get("obstacle")),
        "n0",
        "The group needs all its ranks, so it starts again when `n1` is back.",
    ),
)
DETAILS = ("incidents", "incidents serve/2", "status worker", "status n1", "logs rank/serve/1")


def wait_until(condition: Callable[[], bool], timeout_s: float, what: str) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"examples: {what} did not happen within {timeout_s:g} s")
        time.sleep(POLL_S)


def record(example: Example, nodes: Nodes) -> Iterator[str]:
    """Cause the fault and yield its section of the page."""
    node = example.observer
    with nodes.obstacles:
        example.cause(nodes)
        wait_until(lambda: example.is_visible(nodes), FAULT_TIMEOUT_S, example.title)
        yield f"\n## {example.title}\n\n{example.explanation}\n"
        yield record_command(nodes, node, "status")
    if example is not EXAMPLES[-1]:
        wait_until(nodes.are_ready, READY_TIMEOUT_S, f"{example.title}: recovery")
    if example is EXAMPLES[1]:
        # A third failure in a row would be shown as "repeated failures".
        nodes.run(node, "restart", "serve", "--yes")
        wait_until(nodes.are_ready, READY_TIMEOUT_S, "the restart")


def record_command(nodes: Nodes, node: str, *words: str) -> str:
    return f"\n```\n{node}$ yrnode {' '.join(words)}\n{nodes.run(node, *words).rstrip()}\n```\n"


def main() -> None:
    stack = DemoStack(nodes=2)
    # Ranks that load for some seconds can be seen while they start.
    data = YAML().load(stack.config)
    data["groups"]["serve"]["args"]["fake-load-time"] = 4
    YAML().dump(data, stack.config)
    try:
        stack.start()
        nodes = Nodes(stack)
        wait_until(nodes.are_ready, READY_TIMEOUT_S, "the start")
        sections = [part for example in EXAMPLES for part in record(example, nodes)]
        sections += ["\n## History and details\n", *(record_command(nodes, "n0", *line.split()) for line in DETAILS)]
    finally:
        stack.stop()
        stack.remove()
    PAGE.write_text(INTRODUCTION + "".join(sections), "utf-8")


if __name__ == "__main__":
    main()
