"""Find a node that responds over ssh, and run one command there."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING

from yrnode.config.cluster import Cluster
from yrnode.config.local_node import find_interface
from yrnode.deploy.agent import agent
from yrnode.deploy.remote import runner
from yrnode.deploy.remote.caller import ForwardedCommand
from yrnode.deploy.remote.file_arguments import FileArguments
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.model.errors import CommandFailed
from yrnode.util.operator_name import build_operator_assignment

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson

NEXT_NODE_DELAY_S = 5.0
"""How long to wait for one node before the next one is tried too."""
STATUS_TIMEOUT_S = 30.0
SEARCH_TIMEOUT_S = 60.0
"""How long to wait after the last node was tried. A login may hang, which no option of ssh limits."""
MAX_COMPARED_DAEMONS = 3
"""The search ends after this many daemons with a problem.

Without etcd, every node has one, and a large cluster would take minutes.
"""
_PROGRAMS = ("/usr/bin/yrnode", "yrnode")
"""Where to look for yrnode.

That of `deploy` and the packages comes first, because pip may have installed another one.
"""


class SshNode:
    """A node as the operator's machine reaches it."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name = name
        self.problem = "no response in time"
        """Why this node is a poor choice for the command. Empty if it is a good one."""
        self.status: StatusJson | None = None
        self.is_usable = False
        """Whether the node can run a command, perhaps without its daemon."""
        self.needs_operator = False
        """Whether ssh or sudo needs the operator's input, such as a password."""
        self._cluster = cluster
        self._address = cluster.nodes[name].address
        target = cluster.nodes[name].ssh or ("" if find_interface(self._address) else self._address)
        self.connection = AgentConnection(target, cluster.deploy.python or "", outlasts_interrupt=True)
        self.program: list[str] = []
        """The command line that starts yrnode there."""

    def connect(self) -> None:
        """Log in and read the status, which changes nothing. Call it again if the node then `needs_operator`."""
        try:
            if self.needs_operator:
                self.needs_operator = False
                self.connection.open_interactively()
            elif not self.connection.open():
                self.needs_operator = True
                return
            self._identify()
        except CommandFailed as e:
            self.problem = str(e)
        except OSError as e:
            self.problem = f"ssh cannot be started: {e.strerror}"

    def run(self, files: FileArguments) -> int:
        """Run the command on this node, and return its exit code."""
        pipes = runner.MessagePipes(*self.connection.hand_over(Path(runner.__file__)))
        if not pipes.wait_for_greeting():
            raise CommandFailed(f"connection to {self.name} lost before the command began; run it again")
        return ForwardedCommand(pipes, files, self.name).run(*self.program)

    def close(self) -> None:
        self.connection.abort()

    def _identify(self) -> None:
        call = self.connection.call
        program = next((path for name in _PROGRAMS if (path := call(agent.which, name))), None)
        if not program:
            raise CommandFailed("yrnode is not installed; run yrnode deploy")
        # With the variable, the command never runs as another node, and is not forwarded again.
        self.program = ["env", f"YRNODE_NODE={self.name}", build_operator_assignment(), program]
        status = self._read_status()
        advice = f"correct nodes.{self.name}"
        if status and (status["cluster"], status["node"]) != (self._cluster.cluster, self.name):
            raise CommandFailed(f"ssh connects to node {status['node']} of cluster {status['cluster']}; {advice}")
        if not status and not call(agent.has_address, self._address):
            raise CommandFailed(f"ssh connects to a host without the address {self._address}; {advice}")
        self.status = status
        self.problem = _find_problem(status)
        self.is_usable = True

    def _read_status(self) -> StatusJson | None:
        argv = [*self.program, "status", "-o", "json"]
        try:
            _, output, _ = self.connection.call(agent.run, argv, STATUS_TIMEOUT_S, False)
            status: StatusJson = json.loads(output)
        except (CommandFailed, ValueError):
            return None
        return status if "etcd" in status else None


def _find_problem(status: StatusJson | None) -> str:
    if status is None:
        return "its yrnode does not respond"
    if not status["etcd"]["available"]:
        return "it cannot reach etcd"
    # It may be about to reboot, and the start of a group there would end its drain.
    request = status["operator_requests"].get(status["node"])
    if status["shutting_down"] or (request and not request["should_run"]):
        return "it is stopped or drained"
    return ""


def choose_node(nodes: Sequence[SshNode]) -> SshNode | None:
    """Return the first node that responds without a problem.

    If there is none, prefer one that reaches etcd, then one with a daemon, then any usable one.
    """
    usable = []
    for node in _connect_in_turn(nodes):
        if not node.problem:
            return node
        if node.is_usable:
            usable.append(node)
    with_daemon = [node for node in usable if node.status]
    with_etcd = [node for node in usable if node.status and node.status["etcd"]["available"]]
    return next(iter(with_etcd or with_daemon or usable), None)


def _connect_in_turn(nodes: Sequence[SshNode]) -> Iterator[SshNode]:
    """Connect to one node after another, and yield each when it has responded or failed."""
    ended: SimpleQueue[SshNode] = SimpleQueue()

    def connect(node: SshNode) -> None:
        # The search may have ended, and closed the connection's files.
        with contextlib.suppress(ValueError):
            node.connect()
        ended.put(node)

    untried = list(nodes)
    pending = 0
    daemons = 0
    while (untried or pending) and daemons < MAX_COMPARED_DAEMONS:
        if untried:
            threading.Thread(target=connect, args=(untried.pop(0),), daemon=True).start()
            pending += 1
        try:
            node = ended.get(timeout=NEXT_NODE_DELAY_S if untried or daemons else SEARCH_TIMEOUT_S)
        except Empty:
            if untried:
                continue
            return
        if node.needs_operator:
            # One at a time, and in the thread that gets Ctrl-C.
            node.connect()
        pending -= 1
        daemons += bool(node.status)
        yield node
