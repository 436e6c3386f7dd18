"""An operator changes the flags of a group on two nodes, and nodes, etcd, ranks and other operators disturb that."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import pty
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.altered_daemon import LOST_ANSWERS, OLDER_VERSION
from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import REMOVED, address
from tests.support.node import BIN
from tests.support.revisions import apply_changes, apply_edit, change_file, get_target, read_command_line, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.config.limits import MAX_BYTES

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.revisions.validation.FILE_PERIOD_S": 1.0}),
]


@shared_stack
def c() -> Iterator[ChangingCluster]:
    with changing_cluster(2, {"n0": 1, "n1": 1}) as found:
        found.change({"groups.serve.args.fake-token-time": 0.05})
        found.distribute_file()
        found.start()
        found.wait_for_target(good=1)
        yield found


@contextlib.contextmanager
def restoring_file(c: ChangingCluster) -> Iterator[int]:
    """Yield the number of the next revision. After the block, all nodes have the earlier file, and run with it."""
    file = c.file
    c.wait_for_target()
    yield get_config(c["n0"])["revision"] + 1
    c.file = file
    c.distribute_file()
    c.apply("--rollout")


@contextlib.contextmanager
def keeping_ranks(c: ChangingCluster) -> Iterator[int]:
    """The same, for a block in which no rank may restart."""
    pids = c.pids("rank")
    with restoring_file(c) as revision:
        yield revision
    assert c.pids("rank") == pids


@pytest.mark.usefixtures("unused_stack")
def test_only_a_rollout_changes_the_revision_and_a_wrong_flag_returns(c: ChangingCluster) -> None:
    with restoring_file(c):
        n0, n1, pids = c["n0"], c["n1"], c.pids()
        c.wait_for_target(good=1)
        assert "no change" in run_command(n1, "apply")
        change_file(n1, {SEQS: 16})
        n1.wait("note", lambda: "were not applied" in run_command(n1, "restart", "serve", "--dry-run"))
        assert "8 -> 16   needs a rollout of serve" in run_command(n1, "apply", "--dry-run")
        assert "revision 2 is current, accepted by 2 of 2 nodes. Next: yrnode rollout serve" in run_command(
            n1, "apply"
        )
        assert c.pids() == pids

        def wait_for_generation(generation: int, flag: str) -> None:
            c.wait("restart", lambda: c.get_generations() == {(generation, "running")} and c.is_serving())
            assert all(flag in read_command_line(pid) for pid in c.pids("rank").values())

        assert "serve keeps revision 1" in run_command(n0, "restart", "serve")
        wait_for_generation(2, "--max-num-seqs 8")
        n1.kill()
        n1.start()
        c.wait_ready()
        os.kill(n1.pids()["rank/serve/1"], signal.SIGKILL)
        wait_for_generation(3, "--max-num-seqs 8")

        assert "OUTAGE" in run_command(n0, "rollout")
        wait_for_generation(4, "--max-num-seqs 16")
        assert "nothing to roll out" in run_command(n0, "rollout")

        apply_changes(n1, {SEQS: REMOVED, "groups.serve.args.max-num-seqz": 16})
        rejection = run_command(n1, "rollout", code=1).splitlines()[-1]
        assert "vLLM on n0 rejects the flags of serve" in rejection
        assert "--max-num-seqz" in rejection
        assert "serve rolls back to revision 2" in run_command(n1, "rollout", "--force", code=1)
        wait_for_generation(6, "--max-num-seqs 16")
        assert c.pids("etcd").items() <= pids.items()
        assert "skipping serve" in run_command(n0, "rollout", "--force")
        repeated = run_command(n1, "apply", "--rollout", code=1)
        assert "no change" in repeated
        assert "skipping serve" in repeated

        run_command(n0, "apply", "--revision", "1", "--rollout")
        wait_for_generation(7, "--max-num-seqs 8")
        assert "4 (current)" in run_command(n1, "config", "history")
        assert "8 -> 16" in run_command(n1, "config", "diff", "1", "2")
        assert "max-num-seqz" in run_command(n1, "config", "show", "3")

        # Only the script's result shows that the ranks cannot be built.
        (c.dir / "env.sh").write_text("export VLLM_PORT=tcp://10.0.0.1:80\n")
        assert "VLLM_PORT" in apply_changes(n0, {"env_from": ["./env.sh"]}, code=2)
        assert "revision 5 is current, accepted by 2 of 2" in run_command(n0, "apply", "--revision", "2")


def test_nothing_changes_while_etcd_is_unreachable(c: ChangingCluster) -> None:
    with keeping_ranks(c) as revision:
        run_command(c["n0"], "stop", "etcd")
        c.wait("outage", lambda: get_config(c["n1"])["blocker"] and c["n0"].component("etcd")["state"] == "stopped")
        c.write_file("n1", {SEQS: 9})
        for command in ("apply", "rollout"):
            assert "etcd is unreachable; nothing was changed" in run_command(c["n1"], command, code=1)
        run_command(c["n0"], "start", "etcd")
        c.wait_for_config(revision=revision - 1, unapplied_files=["n1"])


def test_an_absent_node_catches_up_and_a_lost_response_of_etcd_does_no_harm(c: ChangingCluster) -> None:
    with keeping_ranks(c) as revision:
        running = get_target(c["n0"], "serve")["revision"]
        c["n1"].kill()
        c.change({SEQS: 12})
        output = c.apply()
        assert f"revision {revision} is current, accepted by 1 of 2 nodes" in output
        assert "no response from n1" in output
        assert "needs node n1, which is absent" in run_command(c["n0"], "rollout", code=1)
        # This daemon works like any other, so it can stay.
        c["n1"].start(prefix=LOST_ANSWERS)
        c.wait_for_target(revision=running, pending=True)
        assert "8 -> 12" in run_command(c["n1"], "rollout", "--dry-run")

        c.change({SEQS: 13})
        assert f"revision {revision + 1} is current, accepted by 2 of 2 nodes" in c.apply(on="n1")


def test_the_second_of_two_operators_is_refused(c: ChangingCluster) -> None:
    with keeping_ranks(c) as revision:
        c.write_file("n1", {SEQS: 99})
        keyboard, terminal = pty.openpty()
        command, screen = [BIN / "yrnode", "apply", "--config", c["n1"].config, "--node", "n1"], c.dir / "screen"
        with screen.open("w") as out, subprocess.Popen(command, stdin=terminal, stdout=out, stderr=out) as second:
            try:
                c.wait("question", lambda: f"Apply as revision {revision}?" in screen.read_text())
                c.change({SEQS: 14})
                c.apply()
            finally:
                os.write(keyboard, b"y\n")
        os.close(keyboard)
        os.close(terminal)
        assert second.returncode == 1
        assert "another revision has just been applied" in screen.read_text()
        assert "14 -> 99" in run_command(c["n1"], "apply", "--dry-run")


def test_an_older_version_that_cannot_read_a_key_blocks_the_rollout(c: ChangingCluster) -> None:
    with keeping_ranks(c) as revision:
        running = get_target(c["n0"], "serve")["revision"]
        c["n1"].kill()
        c["n1"].start(prefix=OLDER_VERSION)
        c.wait_for_target()
        c.change({SEQS: 14, "network.timeout": "50s"})
        assert re.search("rejected by n1: .*upgrade.*new_key", c.apply(code=1))
        rejection = f"node n1 rejects revision {revision}"
        assert rejection in run_command(c["n0"], "rollout", code=1)
        # The group would stop, and neither start nor return.
        assert rejection in run_command(c["n0"], "rollout", "--force", "--dry-run", code=1)
        c["n1"].kill()
        c["n1"].start()
        c.wait_for_config(revision=revision, rejected={})
        c.wait_for_target(revision=running)


def test_a_rank_that_fails_during_the_drain_restarts_once_with_the_new_flag(c: ChangingCluster) -> None:
    body = json.dumps({"model": "demo", "prompt": "a", "max_tokens": 8000, "ignore_eos": True, "stream": True})
    with restoring_file(c) as revision:
        generation = c.get_running_generation()
        c.change({SEQS: 14})
        c.apply()
        with (
            ThreadPoolExecutor() as pool,
            contextlib.closing(http.client.HTTPConnection(address(0), c.port, scale(60))) as client,
        ):
            client.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
            response = client.getresponse()
            assert response.readline().startswith(b"data:")
            rollout = pool.submit(run_command, c["n0"], "rollout", "--drain", "10m")
            c.wait_for_target(progress="requested")
            c.restart_by_fault("n1")
            assert f"serve: ready with revision {revision}" in rollout.result()
        assert c.get_running_generation() == generation + 1
        assert all("--max-num-seqs 14" in read_command_line(pid) for pid in c.pids("rank").values())


def test_a_start_waits_for_a_node_that_rejects_the_revision(c: ChangingCluster) -> None:
    with restoring_file(c) as revision:
        run_command(c["n0"], "stop", "serve")
        with socket.create_server((address(1), c.port + 1)):
            c.change({"groups.serve.port": c.port + 1})
            assert re.search(f"rejected by n1: .*{c.port + 1}", c.apply(code=1))
            run_command(c["n0"], "start", "serve")
            c.wait_for_target(revision=revision, progress="waiting")
            c.wait_for_status("n0", "n1", f"{c.port + 1}")
            c.wait("no ranks", lambda: not any(c.pids("rank").values()))
            run_command(c["n0"], "apply", "--revision", str(revision - 1))
            c.wait_for_target(revision=revision + 1)


def test_another_node_reads_the_largest_file_and_a_larger_one_is_refused(c: ChangingCluster) -> None:
    n0, n1 = c["n0"], c["n1"]
    line = '# "一行注释", which JSON makes longer\n'
    with keeping_ranks(c) as revision:
        count = (MAX_BYTES - n0.config.stat().st_size) // len(line.encode())
        assert f"revision {revision} is current" in apply_edit(n0, "groups:", f"{line * count}groups:")
        c.wait_for_config(revision=revision)
        assert run_command(n1, "config", "show").count(line) == count
        assert "the file has more than 1 MB" in apply_edit(n0, "groups:", f"{line}groups:", code=2)
