"""A router that yrnode 0.6.0 has started without the relay stays so, until one command brings the relay."""

# Delete in 0.8.0.

import os
import shlex
import signal
import subprocess

import pytest

from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.etcd import ETCDCTL
from tests.support.releases import VERSION_0_6_0
from tests.support.revisions import run_command
from tests.support.routed_node import FAKE_PROXY, VLLM_ROUTER
from tests.support.steady_client import SteadyClient
from tests.upgrade.upgraded_node import start_old_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
KEY = "only-the-proxy-has-it"
COMMAND = "yrnode apply --add-relay --rollout"


def list_problems(node):
    return [problem["kind"] for problem in node.status()["problems"]]


def assert_serves(node):
    """The client sends no key."""
    node.wait("the service", lambda: node.status().get("service", {}).get("state") == "serving", 120)
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed > 5)
    client.assert_nothing_lost()


def assert_unchanged_file_restarts_nothing(nodes):
    pids = [node.pids() for node in nodes]
    assert "no change" in run_command(nodes[0], "apply", "--rollout")
    assert not any(target["pending"] for node in nodes for target in node.status()["config"]["targets"])
    assert [node.pids() for node in nodes] == pids


def add_relay(node):
    node.wait("the problem", lambda: "no-relay" in list_problems(node))
    assert COMMAND in node.cli("status").stdout
    text = node.config.read_text()
    run_command(node, *shlex.split(COMMAND)[1:])
    assert node.config.read_text() == text


def test_vllm_router_runs_on_until_the_named_command_brings_the_relay():
    if not VLLM_ROUTER:
        pytest.skip("YRNODE_VLLM_ROUTER is not set")
    first = free_everywhere(2, 8)
    groups = {"blue": fake_group({"n0": 1}, first + 6), "green": fake_group({"n1": 1}, first + 7)}
    router = {"node": "n0", "port": first + 4, "kind": "vllm-router", "groups": list(groups)}
    file = cluster_file(2, first=first, groups=groups, router=router)
    file = file.changed({"bin.vllm_router": VLLM_ROUTER, "router.args.prometheus-port": first + 5})
    with start_old_cluster(file, 2, VERSION_0_6_0) as cluster:
        nodes = own, other = cluster["n0"], cluster["n1"]
        assert_serves(own)
        url = own.router
        pids = [node.pids() for node in nodes]
        with SteadyClient(url) as client:
            other.upgrade()
            own.upgrade()
            assert_unchanged_file_restarts_nothing(nodes)
        client.assert_nothing_lost()
        assert [node.pids() for node in nodes] == pids
        assert "relay" not in own.pids()

        os.kill(pids[0]["router"], signal.SIGKILL)
        own.wait("a new router", lambda: own.pids().get("router") not in (None, pids[0]["router"]))
        assert_serves(own)
        assert "relay" not in own.pids()

        add_relay(other)
        assert_serves(own)
        assert own.router == url
        assert own.component("relay")["state"] == "ready"
        other.wait("the end of the problem", lambda: "no-relay" not in list_problems(other))
        assert not any(node.status()["config"]["unapplied_files"] for node in nodes)
        own.upgrade()
        assert_unchanged_file_restarts_nothing(nodes)


def test_a_proxy_with_the_relay_off_gets_one_and_its_clients_still_need_no_key():
    """The file has a secret, so its text is not in etcd."""
    first = free_everywhere(2, 8)
    args = {"api-key": KEY}
    groups = {"p": fake_group({"n0": 1}, first + 6, args=args), "d": fake_group({"n1": 1}, first + 7, args=args)}
    router = {"node": "n0", "port": first + 4, "script": FAKE_PROXY, "relay": False, "prefill": "p", "decode": "d"}
    file = cluster_file(2, first=first, groups=groups, router=router).changed({"bin.python": "python"})
    with start_old_cluster(file, 2, VERSION_0_6_0) as cluster:
        node = cluster["n0"]
        assert_serves(node)
        node.upgrade()
        cluster["n1"].upgrade()
        assert_unchanged_file_restarts_nothing([node])
        assert node.cli("render").returncode == 0

        add_relay(node)
        assert_serves(node)
        assert node.component("relay")["state"] == "ready"
        assert_unchanged_file_restarts_nothing([node])
        stored = subprocess.check_output(
            [ETCDCTL, f"--endpoints={address(0)}:{first}", "get", "--prefix", "/"], text=True
        )
        assert "/groups/p/record" in stored
        assert KEY not in stored

        node.config.write_text(f"{node.config.read_text()}# an edit\n")
        assert "the relay cannot be off" in run_command(node, "apply", code=2)
