"""A group spans a node of the previous release and a node of this one."""

import os
import signal

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.node import RunningNode
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.revisions import read_command_line, run_command
from tests.support.waiting import scale

pytestmark = pytest.mark.long


def list_flags(node, rank):
    words = read_command_line(node.component(rank)["pid"]).split()
    return {word.partition("=")[0] for word in words if word.startswith("--")}


def test_the_group_restarts_with_equal_flags_and_the_old_node_keeps_its_features():
    with cluster(cluster_file(2), 2, start=False) as nodes:
        new, old = nodes["n0"], nodes["n1"]
        new.program = old.program = build_release(LAST_RELEASE) / "yrnode"
        nodes.start()
        nodes.wait_ready()
        flags, pids = list_flags(old, "rank/serve/1"), nodes.pids()

        new.process.send_signal(signal.SIGUSR1)
        new.process.wait(scale(60))
        new.program = RunningNode.program
        new.start()
        nodes.wait_ready()
        assert nodes.pids() == pids

        for generation, (node, rank) in enumerate(((new, "rank/serve/0"), (old, "rank/serve/1")), start=2):
            os.kill(node.component(rank)["pid"], signal.SIGKILL)
            nodes.wait("a restart", lambda expected={(generation, "running")}: nodes.get_generations() == expected)
            nodes.wait_ready()
            assert list_flags(old, "rank/serve/1") == flags
            assert list_flags(new, "rank/serve/0") == flags

        run_command(old, "stop", "serve", "--drain")
        nodes.wait("the stop", lambda: not any(nodes.pids("rank").values()))
        for node in (new, old):
            assert [word for word in ("ignored", "Traceback") if word in node.output.read_text()] == []
