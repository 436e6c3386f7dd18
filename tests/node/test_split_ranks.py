"""Ranks on several nodes, services of a group, hybrid balancing and `--config`, with the fake vLLM."""

import json
import os
import signal
import urllib.request

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import STORE, address, cluster_file, free_everywhere
from tests.support.split_ranks import expect_one_restart, find_worker
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def complete(node, port, model="demo"):
    body = json.dumps({"model": model, "prompt": "hello", "max_tokens": 1}).encode()
    url = f"http://{address(node)}:{port}/v1/completions"
    with _OPEN(urllib.request.Request(url, body, {"Content-Type": "application/json"}), timeout=scale(60)) as answer:
        return json.load(answer)["usage"]["completion_tokens"]


def build_split_group(nodes, **keys):
    port = free_everywhere(nodes, 2)
    ranks = {f"n{i}": 1 for i in range(nodes)}
    args = {"pipeline-parallel-size": 2, "master-port": port + 1}
    return {"ranks": ranks, "nodes_per_rank": 2, "model": "demo", "port": port, "args": args, **keys}


@pytest.mark.heavy
def test_a_fault_of_either_half_restarts_both_once():
    group = build_split_group(2, tensor_parallel=2, kv_connector=STORE)
    with cluster(cluster_file(2, groups={"serve": group}, cache=True), 2, ready=True) as nodes:
        assert set(nodes.pids("rank")) == {"n0 rank/serve/0", "n1 rank/serve/0.1"}
        for node, name in (("n1", "rank/serve/0.1"), ("n0", "rank/serve/0")):
            with expect_one_restart(nodes, f"{name} on {node}"):
                os.kill(nodes[node].pids()[name], signal.SIGKILL)
            assert complete(0, group["port"]) == 1
        with expect_one_restart(nodes, "rank/serve/0.1 on n1"):
            os.kill(find_worker(nodes["n1"].pids()["rank/serve/0.1"]), signal.SIGSTOP)
        verified = nodes["n1"].cli("verify", timeout=300)
        assert verified.returncode == 0, verified.stdout + verified.stderr
        for node in reversed(nodes.nodes.values()):
            assert (node.stop(), node.left()) == (0, [])


def test_a_half_that_is_gone_with_its_daemon_is_found_without_a_worker():
    file = cluster_file(2, groups={"serve": build_split_group(2)})
    with cluster(file, 2, ready=True) as nodes, expect_one_restart(nodes, ""):
        half = nodes["n1"].pids()["rank/serve/0.1"]
        nodes["n1"].kill()
        nodes.wait("the absence of n1", lambda: nodes["n0"].status()["peers"]["n1"]["up"] is False, 180)
        os.kill(half, signal.SIGKILL)
        nodes.wait("the end of the rank", lambda: not nodes["n0"].pids()["rank/serve/0"], 180)
        nodes["n1"].start()


def test_split_ranks_with_data_parallelism():
    serve = build_split_group(4, mode="headless")
    other = build_split_group(4, devices={f"n{i}": [1] for i in range(4)})
    other["per_rank"] = {"1": {"port": free_everywhere(4), "args": {"served-model-name": "second"}}}
    with cluster(cluster_file(4, groups={"serve": serve, "other": other}), 4) as nodes:
        nodes.wait_ready(300)
        for group in ("serve", "other"):
            with expect_one_restart(nodes, f"rank/{group}/1.1 on n3", group):
                os.kill(nodes["n3"].pids()[f"rank/{group}/1.1"], signal.SIGKILL)
        assert complete(0, serve["port"]) == complete(2, other["per_rank"]["1"]["port"], "second") == 1


def build_services(port):
    """They take the place of Ray's daemons. The head needs a moment to open its port."""
    head = ["sh", "-c", f"sleep 1; exec python3 -m http.server {port} --bind <address>"]
    return {
        "head": {"argv": head, "nodes": ["n0"], "check": f"tcp://<address>:{port}", "part_of": "serve"},
        "member": {"argv": ["sleep", "3600"], "nodes": ["n1"], "part_of": "serve"},
    }


@pytest.mark.heavy
def test_a_fault_of_a_service_of_the_group_or_of_its_node_restarts_all_parts_once():
    group = build_split_group(2)
    group["args"]["distributed-executor-backend"] = "ray"
    # n1 has no rank with a port, so only the port of its worker shows that its processes are gone.
    file = cluster_file(2, cache=True, groups={"serve": group}, services=build_services(free_everywhere(2)))
    with cluster(file, 2, ready=True) as nodes:
        parts = [("n1", "service/serve/member"), ("n0", "service/serve/head"), ("n0", "rank/serve/0")]
        for node, name in parts:
            with expect_one_restart(nodes, f"{name} on {node}"):
                os.kill(nodes[node].pids()[name], signal.SIGKILL)
        events = [(event["target"], event["type"]) for event in nodes["n0"].events()]
        order = [e for e in events if e in (("service/serve/head", "ready"), ("rank/serve/0", "starting"))]
        assert order == [("service/serve/head", "ready"), ("rank/serve/0", "starting")] * 4

        before = nodes.pids()
        nodes["n1"].kill()
        nodes["n1"].start()
        nodes.wait_ready()
        assert nodes.pids() == before

        with expect_one_restart(nodes, "n1"):
            pids = nodes["n1"].pids()
            nodes["n1"].kill()
            for pid in pids.values():
                os.kill(pid, signal.SIGKILL)
            nodes.wait("the end of the rank", lambda: not nodes["n0"].pids()["rank/serve/0"], 180)
            nodes["n1"].start()

        changed = nodes.dir / "changed.yaml"
        changed.write_text(str(file.changed({"services.member.argv": ["sleep", "3601"]})))
        applied = nodes["n0"].cli("apply", str(changed), "--yes", timeout=300)
        assert "needs a rollout of serve" in applied.stdout, applied.stdout + applied.stderr
        with expect_one_restart(nodes, ""):
            assert nodes["n0"].cli("rollout", "--yes", timeout=300).returncode == 0
        with open(f"/proc/{nodes['n1'].pids()['service/serve/member']}/cmdline") as command:
            assert "3601" in command.read()


def test_each_engine_of_a_hybrid_group_is_tested_with_the_name_from_the_config_file(tmp_path):
    settings = tmp_path / "vllm.yaml"
    settings.write_text("served_model_name: [heron]\nshutdown-timeout: 1\nfake-dense: true\n")
    group = {"ranks": {"n0": 2, "n1": 2}, "mode": "hybrid", "model": "demo", "port": free_everywhere(2)}
    group["args"] = {"config": settings}
    with cluster(cluster_file(2, groups={"serve": group}), 2, ready=True) as nodes:
        assert complete(0, group["port"], "heron") == complete(1, group["port"], "heron") == 1
        canary = nodes["n1"].component("rank/serve/2")["checks"]["canary"]
        assert (canary["status"], canary["detail"][:9]) == ("ok", "2 engines")
        with expect_one_restart(nodes, "rank/serve/2 on n1"):
            os.kill(find_worker(nodes["n1"].pids()["rank/serve/2"]), signal.SIGSTOP)
