"""Imported servers that need special checks, and the master of a pool, are supervised on one real node.

test_a_rank_is_busy_or_hangs.py has the server that sleeps.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import urllib.request
from contextlib import ExitStack
from functools import partial

import pytest

from tests.scenarios.ranks.observations import get_generation, wait_for_new_process
from tests.support.cluster_file import ClusterFile, address, free_everywhere
from tests.support.crowd import crowd
from tests.support.deployments import copy_deployment, run_command
from tests.support.node import yrnode
from tests.support.rank_client import check
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale, scale_timeout

pytestmark = pytest.mark.long
KINDS = ("check-encoder", "check-listen-address", "check-no-stats", "check-pooling", "pool-service")
ADDRESS = address(1)
"""Not the address on which `check-listen-address` listens."""
MASTER = f"""#!{sys.executable}
import sys, wsgiref.simple_server as http
http.make_server("{ADDRESS}", int(sys.argv[2]), http.demo_app).serve_forever()
"""
REQUESTS = {
    "check-pooling": ("embeddings", {"input": "a text"}),
    "check-no-stats": ("completions", {"prompt": "a text", "max_tokens": 4}),
}
CHECKS = {
    "rank.progress": {"period": "500ms", "stall_timeout": scale_timeout(6)},
    "rank.canary": {"timeout": scale_timeout(2)},
    "rank.answers": {"mode": "off"},
}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("kinds")


@pytest.fixture(scope="module")
def first_port():
    return free_everywhere(2, len(KINDS) + 4)


@shared_stack
def node(directory, first_port):
    """Each group has the name of its kind."""
    etcd, peer, api, master = range(first_port + len(KINDS), first_port + len(KINDS) + 4)
    (directory / "mooncake_master").write_text(MASTER)
    (directory / "mooncake_master").chmod(0o755)
    scripts = []
    for at, kind in enumerate(KINDS):
        replacements = {
            r"192\.0\.2\.21": ADDRESS,
            "DEVICES=0": f"DEVICES={at}",
            r"/srv/w/\S+": "hub/demo",
            "--port 7301(?= --host)": "--port PORT",
            "--port 7301": f"--host {ADDRESS} --port PORT",
            "PORT": f"{first_port + at} --fake-faults {directory / kind}",
            "mooncake_master --port 51234": f"{directory}/mooncake_master --metrics_port {master}",
        }
        scripts += copy_deployment(kind, directory, replacements)
    file = ClusterFile.parse(run_command("import", *scripts)["file"])
    names = {name: KINDS[group["port"] - first_port] for name, group in file["groups"].items()}
    file["groups"] = {names[name]: group for name, group in file["groups"].items()}
    (service,) = file["services"].values()
    file["services"] = {"master": service | {"needed_by": [names[name] for name in service["needed_by"]]}}
    file["etcd"] |= {"client_port": etcd, "peer_port": peer}
    file |= {"env_from": [], "bin": {"vllm": ["python", "-m", "yrnode.fake_vllm"]}, "checks": CHECKS}
    file |= {f"{kind}_dir": f"./{kind}" for kind in ("state", "run", "log")}
    with yrnode(file.changed({"api.listen": f"127.0.0.1:{api}"})) as node:
        yield node


def test_the_master_starts_before_its_rank_and_again_after_an_exit(node):
    assert "worker" not in node.status()["components"]
    ready = node.wait_for_event("service/master", "ready")
    assert ready["seq"] < node.wait_for_event("rank/pool-service/0", "starting")["seq"]
    assert check(node, "health", "service/master")[0] == "ok"
    pid = node.pids()["service/master"]
    os.kill(pid, signal.SIGKILL)
    wait_for_new_process(node, "service/master", pid)


def test_a_server_restarts_only_when_its_engine_hangs(node, directory, first_port):
    """Both kinds hang together, because each hang lasts until the stall limit."""

    def send(kind):
        path, body = REQUESTS[kind]
        url = f"http://{ADDRESS}:{first_port + KINDS.index(kind)}/v1/{path}"
        data = json.dumps({"model": "hub/demo", **body}).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=scale(30)) as answer:
            return json.load(answer)

    with ExitStack() as clients:
        results = [clients.enter_context(crowd(2, partial(send, kind))) for kind in REQUESTS]
        node.wait("answers", lambda: min(map(sum, results)) >= 20, 120)
        for kind in REQUESTS:
            assert get_generation(node, kind) == 1
            (directory / kind / "0.engine").write_text("hang")
        node.wait("the restarts", lambda: all(get_generation(node, kind) == 2 for kind in REQUESTS), 240)
    node.wait_ready(180)
    for kind in REQUESTS:
        assert node.wait_for_event(kind, "group-restarting")["reason"] == "hung"
        assert send(kind)


@pytest.mark.parametrize("kind", ["check-encoder", "check-listen-address", "pool-service"])
def test_a_healthy_server_is_ready_and_was_never_restarted(node, kind):
    node.wait("an answer", lambda: check(node, "canary", f"rank/{kind}/0")[0] == "ok")
    assert (node.component(f"rank/{kind}/0")["state"], get_generation(node, kind)) == ("ready", 1)
