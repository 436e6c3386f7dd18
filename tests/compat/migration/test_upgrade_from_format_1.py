"""Real stacks of release 1140e47, built from git, and then this yrnode on what they have left."""

import contextlib
import json
import os
import re
import shutil
import signal

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.earlier_stack import PAUSE_REASON, WITHOUT_LATER_KEYS, EarlierNode, build_fake_command
from tests.support.node import RunningNode
from tests.support.releases import FORMAT_1, build_release
from yrnode.process import process_table

pytestmark = pytest.mark.long
LOSSES = ("etcd-data-lost", "group-record-restored", "state-file-problem")


def list_stack_processes(node):
    """Independent of the code under test: those that work in the node's state_dir."""
    found = []
    for process in process_table.list_processes():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{process.pid}/cwd").startswith(f"{node.home}/"):
                found.append(process.pid)
    return found


def kill_stack_processes(node):
    for pid in list_stack_processes(node):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def ending_processes(*nodes):
    """`close` does not recognize the processes of format 1."""
    try:
        yield
    finally:
        for node in nodes:
            if node.process is not None and node.process.poll() is None:
                node.kill()
            kill_stack_processes(node)
            node.process = None


def upgrade(node):
    text = node.config.read_text()
    node.config.write_text(text.replace(build_fake_command(FORMAT_1)[-1], "yrnode.fake_vllm"))
    node.program = RunningNode.program
    node.output.unlink()
    node.start()


def get_record(node, group):
    found = node.status()["groups"].get(group, {})
    return found.get("generation"), found.get("state")


def read_state_files(node):
    return {path: path.read_bytes() for path in node.dir.glob("[sr]*/**/*.json*") if "/worker/" not in str(path)}


def assert_nothing_lost(node):
    assert [e for e in node.events() if e["type"] in LOSSES or e["reason"] in LOSSES] == []
    assert not re.search("damaged|unreadable|is ignored|Traceback", node.output.read_text()), node.tail()


def test_one_node_keeps_everything():
    node = EarlierNode(FORMAT_1)
    with contextlib.closing(node), ending_processes(node):
        node.create_history()
        history = node.events()
        pids = node.pids()
        node.program = RunningNode.program
        assert node.cli("run").returncode == 2
        node.kill()
        node.process = None
        times = json.loads((node.home / "starts.json").read_text())

        before = read_state_files(node)
        assert node.cli("run").returncode == 2
        # Now the node is like one without an etcd member, whose data directory would be in use.
        os.kill(pids.pop("etcd"), signal.SIGKILL)
        node.cli("clean", "--yes")
        refusal = node.cli("run")
        assert refusal.returncode == 2
        (line,) = refusal.stderr.splitlines()
        assert re.search(r"(rank/serve/0|worker) \(pid \d+\) of an older yrnode still runs", line)
        assert read_state_files(node) == before
        assert {pids["rank/serve/0"], pids["worker"]} <= set(list_stack_processes(node))
        kill_stack_processes(node)
        node.wait("the end of all processes", lambda: not list_stack_processes(node))

        upgrade(node)
        node.wait("the worker", lambda: node.component("worker").get("state") == "ready", 180)
        assert [(e["seq"], e["at"], e["message"]) for e in node.events()[: len(history)]] == [
            (e["seq"], e["at"], e.get("text", "")) for e in history
        ]
        assert PAUSE_REASON in node.cli("status").stdout
        assert get_record(node, "serve") == (2, "running")
        assert not node.component("rank/serve/0")["pid"]

        node.require("resume", "serve", "--yes")
        node.wait("the rank", lambda: node.component("rank/serve/0").get("state") == "ready", 180)
        assert get_record(node, "serve") == (3, "running")
        assert get_record(node, "spare") == (2, "stopping")
        assert node.component("rank/spare/0")["state"] == "stopped"
        old_seconds = times["components"]["rank/serve/0"]["seconds"]

        def read_earlier_times():
            return json.loads((node.home / "start-times.json").read_text())["rank/serve/0"]["seconds"][:-1]

        node.wait("one more start time", lambda: read_earlier_times() == old_seconds)
        assert {target["revision"] for target in node.status()["config"]["targets"]} == {1}
        assert {json.loads(v)["rollout"]["revision"][:2] for k, v in node.read_etcd().items() if "record" in k} == {
            "1-"
        }
        assert not [key for key in node.read_etcd() if key.startswith(("store", "intents"))]
        assert_nothing_lost(node)


@pytest.mark.heavy
def test_two_nodes_are_upgraded_in_turn_and_one_has_an_empty_disk():
    file = cluster_file(2, cache=True, bin={"vllm": build_fake_command(FORMAT_1)}).changed(WITHOUT_LATER_KEYS)
    with cluster(file.for_earlier_release(), 2, start=False) as nodes, ending_processes(nodes["n0"], nodes["n1"]):
        first, second = nodes["n0"], nodes["n1"]
        first.program = second.program = build_release(FORMAT_1) / "yrnode"
        nodes.start()
        nodes.wait_ready(180)
        assert first.cli("pause", "serve", "--yes", "--why", PAUSE_REASON).returncode == 0
        first.stop(120)
        # Now only etcd and the earlier daemon have the pause.
        (first.home / "wishes.json").unlink()
        upgrade(first)
        first.wait("the reason", lambda: "an older yrnode (format 1) runs on n1" in first.output.read_text(), 120)
        assert [name for name, pid in first.pids().items() if pid] == ["etcd"]

        second.stop(120)
        shutil.rmtree(second.home)
        upgrade(second)
        for node in (first, second):
            node.wait("the worker", lambda node=node: node.component("worker").get("state") == "ready", 180)
            assert PAUSE_REASON in node.cli("status").stdout
        assert not any(nodes.pids("rank").values())
        assert second.cli("resume", "serve", "--yes").returncode == 0
        nodes.wait("serving", nodes.is_serving, 180)
        assert nodes.get_running_generation() == 2
        assert_nothing_lost(second)
        assert [e for e in first.events() if e["type"] in LOSSES] == []
