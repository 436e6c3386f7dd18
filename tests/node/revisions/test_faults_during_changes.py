"""Nodes, etcd, ranks and other operators disturb `apply`, `rollout` and `start`, and a file has the largest size."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import pty
import re
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.altered_daemon import LOST_ANSWERS, OLDER_VERSION
from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import address
from tests.support.node import BIN
from tests.support.revisions import apply_edit, read_command_line, run_command
from yrnode.config.limits import MAX_BYTES

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.revisions.validation.FILE_PERIOD_S": 1.0}),
]


@pytest.fixture(scope="module")
def c() -> Iterator[ChangingCluster]:
    with changing_cluster(2, {"n0": 1, "n1": 1}) as found:
        found.change({"groups.serve.args.fake-token-time": 0.2})
        found.distribute_file()
        found.start()
        found.wait_for_target(good=1)
        yield found


def test_faults_during_changes(c: ChangingCluster) -> None:
    """It is the first test, because its steps count the revisions from 1."""
    pids = c.pids("rank")
    c.run_steps(
        etcd_is_unreachable,
        node_is_down,
        answer_of_etcd_is_lost,
        two_operators_apply,
        older_version_cannot_read_a_key,
    )
    assert c.pids("rank") == pids
    c.run_steps(rank_fails_during_the_drain, start_waits_for_a_rejecting_node)


def etcd_is_unreachable(c: ChangingCluster) -> None:
    run_command(c["n0"], "stop", "etcd")
    c.wait("outage", lambda: get_config(c["n1"])["blocker"] and c["n0"].component("etcd")["state"] == "stopped")
    c.write_file("n1", {SEQS: 9})
    for command in ("apply", "rollout"):
        assert "etcd is unreachable; nothing was changed" in run_command(c["n1"], command, code=1)
    run_command(c["n0"], "start", "etcd")
    c.wait_for_config(revision=1, unapplied_files=["n1"])


def node_is_down(c: ChangingCluster) -> None:
    c["n1"].kill()
    c.change({SEQS: 12})
    output = c.apply()
    assert "revision 2 is current, accepted by 1 of 2 nodes" in output
    assert "no response from n1" in output
    assert "needs node n1, which is absent" in run_command(c["n0"], "rollout", code=1)
    c["n1"].start(prefix=LOST_ANSWERS)
    c.wait_for_target(revision=1, pending=True)
    assert "8 -> 12" in run_command(c["n1"], "rollout", "--dry-run")


def answer_of_etcd_is_lost(c: ChangingCluster) -> None:
    c.change({SEQS: 13})
    assert "revision 3 is current, accepted by 2 of 2 nodes" in c.apply(on="n1")


def two_operators_apply(c: ChangingCluster) -> None:
    c.write_file("n1", {SEQS: 99})
    keyboard, terminal = pty.openpty()
    command, screen = [BIN / "yrnode", "apply", "--config", c["n1"].config, "--node", "n1"], c.dir / "screen"
    with screen.open("w") as out, subprocess.Popen(command, stdin=terminal, stdout=out, stderr=out) as second:
        try:
            c.wait("question", lambda: "Apply as revision 4?" in screen.read_text())
            c.change({SEQS: 14})
            c.apply()
        finally:
            os.write(keyboard, b"y\n")
    os.close(keyboard)
    os.close(terminal)
    assert second.returncode == 1
    assert "another revision has just been applied" in screen.read_text()
    assert "14 -> 99" in run_command(c["n1"], "apply", "--dry-run")


def older_version_cannot_read_a_key(c: ChangingCluster) -> None:
    c["n1"].kill()
    c["n1"].start(prefix=OLDER_VERSION)
    c.wait_for_target()
    c.change({"network.timeout": "50s"})
    assert re.search("rejected by n1: .*upgrade.*new_key", c.apply(code=1))
    assert "node n1 rejects revision 5" in run_command(c["n0"], "rollout", code=1)
    # The group would stop, and neither start nor return.
    assert "node n1 rejects revision 5" in run_command(c["n0"], "rollout", "--force", "--dry-run", code=1)
    c["n1"].kill()
    c["n1"].start()
    c.wait_for_config(revision=5, rejected={})
    c.wait_for_target(revision=1)


def rank_fails_during_the_drain(c: ChangingCluster) -> None:
    generation = c.get_running_generation()
    body = json.dumps({"model": "demo", "prompt": "a", "max_tokens": 2000, "ignore_eos": True, "stream": True})
    with (
        ThreadPoolExecutor() as pool,
        contextlib.closing(http.client.HTTPConnection(address(0), c.port, 60)) as client,
    ):
        client.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        response = client.getresponse()
        assert response.readline().startswith(b"data:")
        rollout = pool.submit(run_command, c["n0"], "rollout", "--drain", "10m")
        c.wait_for_target(progress="requested")
        c.restart_by_fault("n1")
        assert "serve: ready with revision 5" in rollout.result()
    assert c.get_running_generation() == generation + 1
    assert all("--max-num-seqs 14" in read_command_line(pid) for pid in c.pids("rank").values())


def start_waits_for_a_rejecting_node(c: ChangingCluster) -> None:
    run_command(c["n0"], "stop", "serve")
    with socket.create_server((address(1), c.port + 1)):
        c.change({"groups.serve.port": c.port + 1})
        assert re.search(f"rejected by n1: .*{c.port + 1}", c.apply(code=1))
        run_command(c["n0"], "start", "serve")
        c.wait_for_target(revision=6, progress="waiting")
        c.wait_for_status("n0", "n1", f"{c.port + 1}")
        c.wait("no ranks", lambda: not any(c.pids("rank").values()))
        run_command(c["n0"], "apply", "--revision", "5")
        c.wait_for_target(revision=7)


def test_another_node_reads_the_largest_file_and_a_larger_one_is_refused(c: ChangingCluster) -> None:
    n0, n1 = c["n0"], c["n1"]
    n0.config.write_text(n0.cli("config", "show").stdout)
    revision = get_config(n0)["revision"] + 1
    line = '# "一行注释", which JSON makes longer\n'
    count = (MAX_BYTES - n0.config.stat().st_size) // len(line.encode())
    assert f"revision {revision} is current" in apply_edit(n0, "groups:", f"{line * count}groups:")
    c.wait_for_config(revision=revision)
    assert run_command(n1, "config", "show").count(line) == count
    assert "the file has more than 1 MB" in apply_edit(n0, "groups:", f"{line}groups:", code=2)
