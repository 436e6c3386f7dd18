"""The real master of Mooncake comes from a pasted block. The ranks are fake, and the hosts have their own network."""

import json
import time

import pytest

from tests.deploy.init.test_init_kv_pools import serve
from tests.support import netns
from tests.support.ssh_site import MODEL, VENV, WITH_ETCD
from tests.support.waiting import wait_until

PROGRAM = VENV / "mooncake/bin/mooncake_master"
SERVICE = "service/mooncake-master"
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PROGRAM.exists(), reason="the master is missing; run: make mooncake"),
]


def read_events(host):
    return [json.loads(line) for line in host.run("yrnode", "events", "-n", "1000", "-o", "json").splitlines()]


def test_the_master_starts_before_the_ranks_and_restarts_without_them(site):
    hosts = [site.add_host(), site.add_host()]
    for host in hosts:
        host.write("/etc/pool.json", json.dumps({"master_server_address": f"{netns.address(1)}:51234"}))
        host.run("ln", "-s", str(PROGRAM), "/usr/local/bin")
    ranks = serve("mooncake", "MOONCAKE_CONFIG_PATH=/etc/pool.json").replace("-tp 8", "-tp 1 -dp 1")
    blocks = ("--", ranks, "--", "mooncake_master \\\n  --port 51234")
    output = site.run("init", "--hosts=npu[1-2]", f"--model={MODEL}", WITH_ETCD, *blocks)
    assert f"runs on npu2; the pool's files must name {netns.address(1)}:51234" in output
    assert output.count("warning: ") == output.count("warning: not tested")
    deployed = site.deploy()
    events = [read_events(host) for host in hosts]
    ready = next(e["at"] for e in events[1] if (e["target"], e["type"]) == (SERVICE, "ready"))
    starts = [e["at"] for own in events for e in own if e["target"].startswith("rank/") and e["type"] == "starting"]
    assert len(starts) == 2
    assert ready <= min(starts)

    def list_rank_pids():
        return {name: pid for host in hosts for name, pid in host.pids().items() if name.startswith("rank/")}

    def is_replaced(pid):
        master = hosts[1].fetch_status()["components"][SERVICE]
        return master["state"] == "ready" and master["pid"] != pid

    rank_pids = list_rank_pids()
    for signal in ("KILL", "STOP"):
        old = hosts[1].pids()[SERVICE]
        began = time.monotonic()
        hosts[1].sh(f"kill -{signal} {old}")
        wait_until(lambda old=old: is_replaced(old), 120, lambda: "the master was not replaced")
        print(f"a new master is ready {time.monotonic() - began:.1f} s after SIG{signal}")
        assert list_rank_pids() == rank_pids
        assert site.complete(deployed) == 4
