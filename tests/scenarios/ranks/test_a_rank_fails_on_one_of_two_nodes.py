"""Which groups restart after a fault on one of two nodes, and which rank both nodes name.

serve            the head on n0 serves for a headless server on n1. Their engines step together
dense            the same with independent engines
prefill, decode  one rank each, on n0 and on n1. Only prefill has `restart_with`
"""

import contextlib
import http.client
import json
import os
import signal

import pytest

from tests.scenarios.ranks.observations import QUICK_RESTARTS, get_last_event_number
from tests.support import vllm
from tests.support.cluster import cluster
from tests.support.cluster_file import RARE_TESTS, address, cluster_file, fake_group, free_everywhere
from tests.support.keys import stored
from tests.support.rank_client import core
from tests.support.revisions import read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale, scale_timeout
from yrnode.process import process_table

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
GROUPS = ("serve", "dense", "prefill", "decode")
CHECKS = {
    **RARE_TESTS,
    "rank.canary": {"period": "30m", "timeout": scale_timeout(2)},
    "rank.progress": {"period": "500ms", "stall_timeout": scale_timeout(6)},
}


@shared_stack
def pair():
    """The host has no dscli."""
    port, ranks = free_everywhere(2, 3), {"n0": 1, "n1": 1}
    groups = {
        "serve": fake_group(ranks, port, mode="headless"),
        "dense": fake_group(
            ranks, port + 1, mode="headless", devices={"n0": [1], "n1": [1]}, args={"fake-dense": True}
        ),
        "prefill": fake_group({"n0": 1}, port + 2, devices={"n0": [2]}, restart_with=["decode"]),
        "decode": fake_group({"n1": 1}, port + 2, devices={"n1": [2]}),
    }
    file = cluster_file(2, groups=groups, checks=CHECKS, restarts=QUICK_RESTARTS)
    with cluster(file.changed({"bin.dscli": "/missing"}), 2) as nodes:
        yield nodes


@contextlib.contextmanager
def expect_restarts(pair, *groups):
    """After the block, each of these groups must restart once and leave no process. Nothing else may restart."""
    # Engines that still step notice the exit of another one.
    pair.wait("idle engines", lambda: pair.is_serving(*GROUPS) and all(n.is_idle() for n in pair.nodes.values()))
    expected = {name: {(pair.get_running_generation(name) + (name in groups), "running")} for name in GROUPS}
    pids = pair.pids()
    ranks = {name for name in pids if any(f"rank/{group}/" in name for group in groups)}
    processes = [process for name in ranks for process in vllm.session(pids[name])]
    yield

    def has_restarted():
        return all(pair.get_generations(name) == expected[name] for name in GROUPS) and pair.is_serving(*GROUPS)

    pair.wait(f"the restart of {groups}", has_restarted, 90)
    assert {name for name, pid in pair.pids().items() if pid != pids[name]} == ranks
    assert [str(process) for process in processes if process_table.is_running(process)] == []


def test_the_head_tests_the_engine_of_the_server_without_a_port(pair):
    def read_checks(node, rank):
        return pair[node].component(rank)["checks"]

    def have_passed():
        checks = read_checks("n1", "rank/serve/1")
        return {checks[name]["status"] for name in ("process", "processes", "engine", "canary")} == {"ok"}

    pair.wait("all checks", have_passed)
    assert "EngineCor" in read_checks("n1", "rank/serve/1")["processes"]["detail"]
    assert read_checks("n1", "rank/serve/1")["canary"]["detail"].startswith("engine 1: completion: 1 token")
    assert read_checks("n0", "rank/serve/0")["canary"]["detail"].startswith("2 engines: completion: 1 token")
    for node in pair.nodes.values():
        done = node.cli("verify")
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_commands_work_without_the_datasystem(pair):
    assert [name for name in pair.pids() if " rank/" not in name] == ["n0 etcd"]
    pair["n1"].wait_for_etcd()
    for command, code in {"status": 0, "cache": 0, "render": 0, "apply": 0, "kv-check": 2}.items():
        done = pair["n1"].cli(command, timeout=90)
        assert done.returncode == code, done


def test_both_nodes_name_the_killed_head_and_not_the_server_that_restarts_with_it(pair):
    follower, number = pair["n1"], get_last_event_number(pair["n1"])
    last_failure = follower.component("rank/serve/1")["last_failure"]
    with expect_restarts(pair, "serve"):
        os.kill(pair["n0"].pids()["rank/serve/0"], signal.SIGKILL)
    name = f"serve/{pair.get_running_generation()}"
    assert follower.component("rank/serve/1")["last_failure"] == last_failure
    stop = follower.wait_for_event("rank/serve/1", "stopping", number)
    assert (stop["reason"], stop["message"]) == ("group", f"group restart ({name})")
    for node in pair.nodes.values():
        incident = json.loads(node.get(f"/incidents?name={name}")[1])
        assert [(c["component"], c["node"]) for c in incident["culprits"]] == [("rank/serve/0", "n0")]
        assert "rank/serve/0 on n0" in node.get("/")[1]
        assert "rank/serve/0 on n0" in node.cli("events").stdout
        text = node.cli("incidents", name).stdout
        assert ("rank/serve/0 on n0 was killed" in text, "rank/serve/1 on n1 was killed" in text) == (True, False)


def test_an_engine_behind_the_head_is_killed(pair):
    """An idle head responds with 200 until the next request."""
    with expect_restarts(pair, "serve"):
        os.kill(core(pair["n1"], "rank/serve/1"), signal.SIGKILL)
    assert "rank/serve/1" in pair["n0"].get_restart_cause()


def test_a_headless_server_is_frozen(pair):
    """There is no request. The process state and a canary request through the head show it."""
    with expect_restarts(pair, "serve"):
        os.killpg(pair["n1"].pids()["rank/serve/1"], signal.SIGSTOP)
    assert "rank/serve/1" in pair["n0"].get_restart_cause()


def test_an_independent_engine_behind_the_head_is_frozen(pair):
    """The head's own engine keeps responding."""
    with expect_restarts(pair, "dense"):
        os.kill(core(pair["n1"], "rank/dense/1"), signal.SIGSTOP)
    assert "rank/dense/1" in pair["n0"].get_restart_cause("dense")


def test_an_independent_engine_behind_the_head_spins(pair):
    """The process state does not show it. Only the head knows that there is a request without progress."""
    port = read_file(pair["n0"])["groups"]["dense"]["port"]
    client = http.client.HTTPConnection(address(0), port, timeout=scale(60))
    with contextlib.closing(client), expect_restarts(pair, "dense"):
        os.kill(core(pair["n1"], "rank/dense/1"), signal.SIGUSR2)
        body = json.dumps({"model": "demo", "prompt": "hello", "max_tokens": 1})
        client.request(
            "POST", "/v1/completions", body, {"X-data-parallel-rank": "1", "Content-Type": "application/json"}
        )
    assert "engine 1" in pair["n0"].get_restart_cause("dense")


def test_coupled_groups_restart_together_after_a_request_and_after_a_failure(pair):
    with expect_restarts(pair, "prefill", "decode"):
        assert "decode" in run_command(pair["n0"], "restart", "prefill")
    with expect_restarts(pair, "prefill", "decode"):
        os.kill(pair["n1"].pids()["rank/decode/0"], signal.SIGKILL)
    prefill, decode = (stored(pair["n0"], name) for name in ("prefill", "decode"))
    assert (decode["failures"], prefill["failures"], prefill["cause"]["reason"]) == (1, 0, "coupled")
