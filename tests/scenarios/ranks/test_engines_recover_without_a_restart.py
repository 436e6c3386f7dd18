"""Groups with vLLM's fault tolerance recover inside their engines, and restart once if that is not possible."""

from __future__ import annotations

import contextlib
import os
import re
import signal

import pytest

from tests.support import vllm
from tests.support.fault_tolerance import ALL, API_SERVER, ENGINE, WORKER, TolerantCluster, run_tolerant_cluster

pytestmark = pytest.mark.timeout(400)


def list_instructions(cluster: TolerantCluster) -> list[list[str]]:
    """For each rank, the instructions that its engine has received, with their request IDs."""
    logs = sorted(cluster.dir.glob("n?/log/**/*serve*.log"), key=lambda path: path.name)
    assert len(logs) == len(ALL)
    return [re.findall(r"Instruction (\w+ with request_id \S+):", log.read_text()) for log in logs]


def check_retry(cluster: TolerantCluster, ranks: tuple[int, ...] = ALL) -> None:
    processes, running = cluster.list_processes(ranks), cluster.start_request(ranks[0])
    recoveries = {node: len(node.find_events("group-recovered")) for node in cluster.nodes.values()}
    cluster.raise_exception()
    assert running.result()["choices"][0]["finish_reason"] == "abort"
    cluster.wait("recovery", lambda: all(len(n.find_events("group-recovered")) > c for n, c in recoveries.items()))
    cluster.wait_serving(1, ranks)
    assert cluster.list_processes(ranks) == processes


def restart_daemon(cluster: TolerantCluster, node: str) -> None:
    cluster[node].kill()
    cluster[node].start()


def restart_group(cluster: TolerantCluster) -> None:
    done = cluster["n0"].cli("restart", "serve", "--yes", timeout=90)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_0_32_retries_after_an_exception_and_restarts_after_a_death() -> None:
    with run_tolerant_cluster("0.32.0") as cluster:
        check_retry(cluster)
        assert [len(received) for received in list_instructions(cluster)] == [1] * 4

        cluster.kill_process(3, ENGINE)
        cluster.wait_serving(2)
        assert "rank/serve/3" in cluster["n0"].get_restart_cause()

        cluster.outcome.write_text("fail")
        cluster.raise_exception()
        cluster.wait_serving(3)
        assert "retry failed" in cluster["n0"].get_restart_cause()


@pytest.mark.long
def test_0_35_serves_with_fewer_ranks_until_a_restart() -> None:
    with run_tolerant_cluster("0.35.0") as cluster:
        survivor = cluster.list_processes((2,))
        check_retry(cluster)

        cluster.kill_process(3, ENGINE)
        cluster.wait_serving(1, (0, 1, 2))
        status = cluster["n1"].cli("status").stdout
        assert "3 of 4 ranks" in status
        assert "yrnode restart serve" in status

        running = cluster.start_request(2)
        cluster.kill_process(0, API_SERVER)
        (choice,) = running.result()["choices"]
        assert (choice["finish_reason"], bool(choice["text"])) == ("abort", True)
        cluster.wait_serving(1, (1, 2))

        # n1 loses its last rank, and the master moves to n0.
        cluster.kill_process(1, WORKER)
        cluster.wait_serving(1, (2,))
        for node in cluster.nodes:
            restart_daemon(cluster, node)
        cluster.wait_serving(1, (2,))
        assert cluster.list_processes((2,)) == survivor
        received = list_instructions(cluster)
        assert [text.split()[0] for text in received[2]] == ["retry", *["scale_down"] * 3]
        assert len(set(received[2])) == 4
        assert received == [received[2][:count] for count in (2, 3, 4, 1)]

        restart_group(cluster)
        cluster.wait_serving(2)

        cluster.outcome.write_text("fail")
        cluster.kill_process(1, ENGINE)
        cluster.wait_serving(3)
        assert "scale_down failed" in cluster["n0"].get_restart_cause()


@pytest.mark.slow
def test_the_group_serves_without_a_lost_node_and_then_without_a_frozen_rank() -> None:
    with run_tolerant_cluster("0.35.0") as cluster:
        survivors, leaders = cluster.list_processes((2, 3)), cluster["n1"].pids().values()
        cluster.start_request(2)
        cluster["n1"].kill()
        for process in [process for leader in leaders for process in vllm.session(leader)]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        cluster.wait_serving(1, (2, 3))
        cluster["n1"].start()
        cluster.wait_serving(1, (2, 3))
        assert cluster.list_processes((2, 3)) == survivors

        check_retry(cluster, (2, 3))
        running = cluster.start_request(2)
        os.kill(cluster.find_process(3, ENGINE), signal.SIGSTOP)
        cluster.wait_serving(1, (2,))
        assert running.result()["choices"][0]["finish_reason"] == "abort"
        cluster.kill_process(2, ENGINE)
        cluster.wait_serving(2)


@pytest.mark.slow
def test_a_kept_request_survives_a_slow_scale_down_and_a_new_orchestrator() -> None:
    args = {"fault-tolerance-config": {"request_failure_policy": "recompute"}}
    with run_tolerant_cluster("0.35.0", args) as cluster:
        cluster.outcome.write_text("hang")
        running = cluster.start_request(2, tokens=300)
        cluster.kill_process(3, ENGINE)
        cluster.wait("the instruction", lambda: all(list_instructions(cluster)[:3]))
        cluster.wait("a stall", lambda: vllm.check(cluster["n0"], "rank/serve/2", "progress")[0] == "fail")
        status = cluster["n0"].cli("status").stdout
        assert "serve is recovering" in status
        assert "check-warning" not in status
        restart_daemon(cluster, "n1")
        cluster.wait("adoption", lambda: cluster["n1"].component("rank/serve/0"))
        cluster.outcome.unlink()
        cluster.wait_serving(1, (0, 1, 2))
        assert running.result()["usage"]["completion_tokens"] == 300
        assert [len(received) for received in list_instructions(cluster)] == [1, 1, 1, 0]
        assert "rank/serve/2" not in {event["target"] for event in cluster["n0"].find_events("check-failed")}
        cluster["n0"].wait_for_event("serve/1.1", "incident-closed")
        steps = re.search(r"engine recovery ([\d.]+) s", cluster["n0"].cli("incidents").stdout)
        assert steps is not None
        assert float(steps[1]) > 2
