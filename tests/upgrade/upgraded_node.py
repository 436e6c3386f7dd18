"""A node that begins with an earlier release, and whose daemon is replaced while its components run."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import subprocess
import sys
from functools import partial

from tests.incidents.machines import Machine
from tests.support import commands, routed_node
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import name_nodes
from tests.support.node import BIN
from tests.support.releases import FORMAT_2, build_release
from tests.support.waiting import scale
from yrnode.model.substitutes import SUBSTITUTES

EVENT_KEYS = ("seq", "at", "target", "type", "reason", "message", "detail", "instance", "generation", "culprit")
DAMAGE = re.compile(r".*(ignored|lost data|unreadable|Traceback|internal error|record restored).*")
RUN_COMMANDS = """
import json, runpy, sys

call_yrnode = runpy.run_path(sys.argv[1])["call_yrnode"]
results = [call_yrnode(*words) for words in json.loads(sys.argv[2])]
print(json.dumps([(result.returncode, result.stdout) for result in results]))
"""


class UpgradedNode(routed_node.Node):
    def __init__(self, release, *arguments):
        super().__init__(*arguments)
        self.program = self._old_program = build_release(release) / "yrnode"

    def run_queries(self, queries):
        """Return the exit code and stdout of each command. They share an interpreter, whose start takes longest."""
        lines = [[*query.split(), *self._which] for query in queries]
        if self.program == self._old_program:
            argv = [self.program.with_name("python"), "-I", "-c", RUN_COMMANDS, commands.__file__, json.dumps(lines)]
            done = subprocess.run(argv, stdout=subprocess.PIPE, timeout=scale(180), check=True)
            return [tuple(result) for result in json.loads(done.stdout)]
        results = [commands.call_yrnode(*words) for words in lines]
        return [(result.returncode, result.stdout) for result in results]

    def upgrade(self, ending=signal.SIGUSR1):
        self._replace_daemon(BIN / "yrnode", ending)

    def downgrade(self):
        self._replace_daemon(self._old_program, signal.SIGUSR1)

    def _replace_daemon(self, program, ending):
        pids = self.pids()
        self.process.send_signal(ending)
        self.process.wait(scale(60))
        self.program = program
        self.start()
        self.wait_for_etcd()
        assert self.pids() == pids


class UpgradedMachine(UpgradedNode, Machine):
    """One with its own network."""


@contextlib.contextmanager
def start_old_cluster(file, nodes=1, release=FORMAT_2, spelled=""):
    """Yield it when it is ready. Afterwards, no daemon may have met data that it could not read.

    `spelled`: further lines of the file, whose exact spelling matters.
    """
    # Otherwise each daemon would take the Python beside it.
    file = file.changed({"bin.vllm": [sys.executable, "-m", "yrnode.fake_vllm"]})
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


def list_lost_events(earlier, node):
    """Return those of the earlier events that the node no longer has, or has with other values."""
    kept = [_select_values(event) for event in node.events()]
    return [event for event in earlier if _select_values(event) not in kept]


def _select_values(event):
    """The first version shows the substitute of a later type or reason."""
    values = {key: event.get(key) for key in EVENT_KEYS}
    return values | {key: SUBSTITUTES.get(values[key], values[key]) for key in ("type", "reason") if key in values}
