"""A node that begins with the last release, and whose daemon is replaced while its components run."""

from __future__ import annotations

import contextlib
import re
import signal
from functools import partial

from tests.incidents.machines import Machine
from tests.support import routed_node
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import name_nodes
from tests.support.releases import LAST_RELEASE, VERSION_0_6_0, build_checkout, build_release, use_datasystem
from tests.support.revisions import run_command
from tests.support.waiting import scale

EVENT_KEYS = ("seq", "at", "target", "type", "reason", "message", "detail", "instance", "generation", "culprit")
DAMAGE = re.compile(r".*(ignored|lost data|unreadable|Traceback|internal error|record restored).*")


class UpgradedNode(routed_node.Node):
    def __init__(self, release, *arguments):
        super().__init__(*arguments)
        self.program = build_release(release) / "yrnode"

    def upgrade(self, ending=signal.SIGUSR1, *, to=""):
        """`to`: the commit of a release, in place of this checkout."""
        pids = self.pids()
        self.process.send_signal(ending)
        self.process.wait(scale(60))
        self.program = (build_release(to) if to else build_checkout()) / "yrnode"
        self.start()
        self.wait_for_etcd()
        assert self.pids() == pids


class UpgradedMachine(UpgradedNode, Machine):
    """One with its own network."""


@contextlib.contextmanager
def start_old_cluster(file, nodes=1, release=LAST_RELEASE, spelled=""):
    """Yield it when it is ready. Afterwards, no daemon may have met data that it could not read.

    `spelled`: further lines of the file, whose exact spelling matters.
    """
    # Otherwise each daemon would take the programs beside it.
    file = file.for_earlier_release().changed(use_datasystem())
    cluster = RunningCluster(f"{file}{spelled}", name_nodes(nodes), partial(UpgradedNode, release))
    try:
        cluster.start()
        cluster.wait_ready(240)
        yield cluster
        assert [
            found[0] for node in cluster.nodes.values() for found in DAMAGE.finditer(node.output.read_text())
        ] == []
        assert [*cluster.dir.rglob("*.unreadable*"), *cluster.dir.rglob("*.corrupt*")] == []
    finally:
        cluster.print_output()
        cluster.close()


@contextlib.contextmanager
def start_unsecured_cluster(file, nodes=1):
    """Yield a cluster that 0.6.0 has created, and that has been upgraded to the last release."""
    with start_old_cluster(file, nodes, VERSION_0_6_0) as cluster:
        for node in cluster.nodes.values():
            node.upgrade(to=LAST_RELEASE)
            if "router" in node.pids():
                run_command(node, "restart", "router")
        cluster.wait_ready(240)
        yield cluster


def list_pending(node):
    return [target["name"] for target in node.status()["config"]["targets"] if target["pending"]]


def list_lost_events(earlier, node):
    """Return those of the earlier events that the node no longer has, or has with other values."""
    kept = [_select_values(event) for event in node.events()]
    return [event for event in earlier if _select_values(event) not in kept]


def _select_values(event):
    return {key: event.get(key) for key in EVENT_KEYS}
