"""A rank crashes, or is about to, and yrnode names the cause. Its group has two ranks in lockstep on one node."""

import contextlib
import json
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.scenarios.ranks.observations import QUICK_RESTARTS, expect_restart, wait_for_closed_incident, write_script
from tests.support.cluster_file import node_file
from tests.support.counting_client import open_request
from tests.support.guarded_daemon import build_prefix
from tests.support.node import yrnode
from tests.support.rank_client import url
from tests.support.revisions import read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.process.shared_memory import list_mapped_memory

WINDOWS = {f"yrnode.node.reporting.resource_monitor.{name}": 1.0 for name in ("MIN_PERIOD_S", "MAX_PERIOD_S")}
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.windows(WINDOWS)]
FIRST, SECOND = "rank/serve/0", "rank/serve/1"
CHILD_STOPPED, GRACEFUL_STOP = "child got TERM", "Application shutdown complete."
WITH_CHILD = f"""(trap 'echo {CHILD_STOPPED}; exit' TERM; while kill -0 $$; do sleep 0.2; done) & exec "$@" """
"""Gives the server a child that logs SIGTERM. In a graceful stop, only the server gets that signal."""
FILL_MEMORY = """
from pathlib import Path
limit, blocks = Path("memory.limit_in_bytes"), []
limit.write_text(str(int(Path("memory.usage_in_bytes").read_text()) + 2**25))
while "oom_kill 0" in Path("memory.oom_control").read_text():
    blocks.append(b"x" * 2**16)
limit.write_text(str(2**32))
"""


@shared_stack
def node(faults):
    file = node_file(
        args={"enable-expert-parallel": True, "fake-faults": faults},
        bin={"vllm": ["sh", "-c", WITH_CHILD, "sh", sys.executable, "-m", "yrnode.fake_vllm"]},
        restarts=QUICK_RESTARTS,
    )
    with yrnode(file.changed({"groups.serve.env.FAKE_VLLM_VERSION": "0.18.0"})) as node:
        yield node


def wait_for_incident(node, restart):
    return wait_for_closed_incident(node, f"serve/{restart['generation']}")


def test_the_peer_of_a_killed_rank_gets_no_graceful_stop(node):
    def count_lines(text):
        return (node.dir / "log/rank-serve-0.log").read_text().count(text)

    pids, stopped_children = node.pids(), count_lines(CHILD_STOPPED)
    segments = {segment for rank in (FIRST, SECOND) for segment in list_mapped_memory(pids[rank])}
    with expect_restart(node):
        os.kill(pids[SECOND], signal.SIGKILL)
    assert count_lines(CHILD_STOPPED) == stopped_children + 1
    assert segments
    assert not [segment for segment in segments if segment.exists()]

    graceful_stops = count_lines(GRACEFUL_STOP)
    with expect_restart(node):
        run_command(node, "restart", "serve")
    assert count_lines(GRACEFUL_STOP) == graceful_stops + 1


def test_a_rank_that_leaks_descriptors_is_named_while_it_still_works(node):
    limit, used = 600, 510

    def list_warnings():
        """Those about the host depend on what else runs there."""
        return [p for p in node.status().get("problems", ()) if p["kind"] == "resource-low" and p["component"]]

    node.wait("a sample", lambda: f'yrnode_resource_low{{component="{SECOND}"' in node.get("/metrics")[1])
    assert not list_warnings()
    pid = node.pids()[SECOND]
    usual_limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, usual_limits[1]))
    server = "127.0.0.1", read_file(node)["groups"]["serve"]["port"] + 1
    with contextlib.ExitStack() as connections:
        # The API server keeps a descriptor for each connection on which no request arrives.
        for _ in range(used - len(list(Path(f"/proc/{pid}/fd").iterdir()))):
            connections.enter_context(socket.create_connection(server, scale(60)))
        (warning,) = node.wait("the warning", list_warnings)
        assert warning["component"] == SECOND
        assert re.match(rf"pid {pid} .* uses \d+ of {limit} open files; most are sockets; raise", warning["detail"])
        assert "runbook: YrnodeResourceLow" in node.cli("status").stdout
    node.wait("the end of the warning", lambda: not list_warnings())
    assert node.pids()[SECOND] == pid
    resource.prlimit(pid, resource.RLIMIT_NOFILE, usual_limits)


def test_the_log_of_a_worker_that_stays_alive_names_the_culprit(node, faults):
    """Only the stop of the group leads to that log."""
    with open(node.dir / "log/rank-serve-1.log", "a") as log:
        for line in ("WorkerProc hit an exception.", "RuntimeError: a copy failed, error code is 507011"):
            log.write(f"(Worker_TP1 pid=1) ERROR 01-01 10:00:00 [executor.py:1] {line}\n")
    with expect_restart(node) as restart:
        (faults / "0.engine").write_text("raise [gloo] Connection closed by peer")
    culprits = wait_for_incident(node, restart)["culprits"]
    assert [(culprit["component"], culprit["error"]) for culprit in culprits] == [(SECOND, "npu-exception")]


def test_a_request_is_suspected_after_three_crashes_also_by_a_new_daemon(node):
    def find_exception():
        patterns = (p for repetition in node.status().get("repetitions", ()) for p in repetition["patterns"])
        return next((p["value"] for p in patterns if p["kind"] == "exception"), "")

    for _ in range(3):
        with contextlib.ExitStack() as client, expect_restart(node) as restart:
            client.enter_context(open_request(url(node, SECOND), prompt="write a poem [fake:crash]", max_tokens=4))
        incident = wait_for_incident(node, restart)
        (culprit,) = incident["culprits"]
        assert (culprit["component"], incident["certainty"]) == (SECOND, "certain")
        assert "as the prompt requested" in culprit["detail"]
    node.kill()
    node.start()
    assert "as the prompt requested" in node.wait("the repetition", find_exception)
    for text in (node.cli("status").stdout, node.cli("incidents").stdout, node.get("/")[1]):
        assert "the same exception, each time after a successful start" in text
        assert "action needed: a request is the likely cause" in text


@pytest.fixture
def control_group():
    """Below the group of the tests. Version 2 allows no limit there, because that group has processes."""
    own = re.search(r":memory:(.*)", Path("/proc/self/cgroup").read_text())
    if own is None:
        pytest.skip("needs the memory controller of cgroup v1")
    directory = Path(f"/sys/fs/cgroup/memory{own[1]}/yrnode-test-{os.getpid()}")
    try:
        directory.mkdir()
    except OSError as e:
        pytest.skip(f"cannot create a control group: {e}")
    (directory / "memory.swappiness").write_text("0")
    yield directory
    deadline = time.monotonic() + scale(30)
    while directory.exists() and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            directory.rmdir()
        time.sleep(0.05)


def test_an_oom_kill_is_the_cause_of_the_incident(control_group, tmp_path):
    """The daemon cannot read the signal that has ended an engine, so only the control group shows the cause."""
    in_group = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(control_group / "cgroup.procs")]
    write_script(tmp_path / "journalctl", "echo 'kernel: Out of memory: Killed process 7'")
    with yrnode(node_file(ranks=1), start=False) as node:
        node.start({"PATH": f"{tmp_path}:{os.environ['PATH']}"}, [*in_group, *build_prefix(tmp_path / "guard")])
        node.wait_ready()
        engine = node.wait(
            "the engine", lambda: re.search(r"running: VLLM::\w+ \(pid (\d+)", str(node.component(FIRST)))
        )
        Path(f"/proc/{engine[1]}/oom_score_adj").write_text("1000")
        fill_memory = [*in_group, sys.executable, "-c", FILL_MEMORY]
        subprocess.run(fill_memory, cwd=control_group, check=True, timeout=scale(120))
        event = node.wait("the kernel's line", lambda: node.find_events("system-detail"))[0]
        assert (event["target"], event["reason"]) == (FIRST, "out-of-memory")
        node.wait_for_event("serve/2", "incident-closed")
        incident = json.loads(node.get("/incidents?name=serve/2")[1])
        assert incident["kind"] == "out-of-memory"
        assert any(step.items() <= event.items() for step in incident["timeline"])
        assert (tmp_path / "guard").read_text() == ""
