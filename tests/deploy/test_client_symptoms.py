"""Three hosts with a virtual IP, watched by a real Prometheus, while the network or a host fails the clients."""

import contextlib
import json
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import netns
from tests.support.cluster_file import REMOVED
from tests.support.prometheus import prometheus
from tests.support.ssh_site import ADDRESS, MODEL, VENV, WITH_ETCD, SshSite
from tests.support.waiting import scale, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
NO_VRRP = """
chain in { type filter hook input priority -10; ip protocol 112 drop; }
chain out { type filter hook output priority -10; ip protocol 112 drop; }
"""
NO_LARGE_PACKETS = "chain in { type filter hook input priority -10; tcp dport 6600 meta length > 1400 drop; }"
ANSWER_S = 30


@pytest.fixture(scope="module")
def site():
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(3):
            site.add_host()
        routers = {"router.nodes": ["npu1", "npu2"], "etcd.nodes": ["npu1"]}
        site.write_file({**routers, "api": {"listen": "0.0.0.0:8470"}})
        site.deploy(WITH_ETCD)
        yield site


@pytest.fixture
def watcher(site):
    """It runs on the operator's machine, as this test does, and discovers its targets."""
    discovery = f"http://{netns.address(0)}:8470/prometheus/targets"
    with site.desk.entered(), prometheus(discovery=discovery) as server:
        wait_until(lambda: len(server.query('up{job="yrnode"} == 1')) == 3)
        server.wait_quiet()
        yield server


@contextlib.contextmanager
def filtering(host, chains):
    host.write("/tmp/rules", f"table inet test {{\n{chains}\n}}\n")
    host.run("nft", "-f", "/tmp/rules")
    try:
        yield
    finally:
        host.run("nft", "delete", "table", "inet", "test")


def list_problems(site):
    return site.hosts["npu1"].fetch_status()["problems"]


def test_two_holders_of_the_virtual_ip_alert(site, watcher):
    routers = site.hosts["npu1"].fetch_status()["routers"]
    (backup,) = (name for name, router in routers.items() if not router["holds_address"])
    with filtering(site.hosts[backup], NO_VRRP):
        watcher.wait("YrnodeVirtualIP", 90)
        (problem,) = list_problems(site)
        print(problem["text"])
        assert all(name in problem["text"] + problem["detail"] for name in routers)
    watcher.wait_quiet(seconds=90)


def test_long_prompts_are_answered_although_a_path_drops_large_packets(site):
    def ask(number):
        time.sleep(number / 2)
        body = {"model": MODEL, "prompt": f"{uuid.uuid4()} {'word ' * 1500}", "max_tokens": 4}
        request = urllib.request.Request(
            f"http://{ADDRESS}:8000/v1/completions", json.dumps(body).encode(), site.headers
        )
        began_at = time.monotonic()
        with site.desk.entered(), opener.open(request, timeout=scale(ANSWER_S)) as response:
            assert json.load(response)["choices"]
        return time.monotonic() - began_at

    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with filtering(site.hosts["npu3"], NO_LARGE_PACKETS), ThreadPoolExecutor(60) as pool:
        print(f"the slowest response took {max(pool.map(ask, range(60))):.1f} s")
        found = wait_until(lambda: [each for each in list_problems(site) if each["kind"] == "rejecting-replica"])
    assert "rank/on-npu3/0" in found[0]["text"]
    assert "MTU" in found[0]["detail"]
    site.operate("restart", "on-npu3", "--yes")
    wait_until(lambda: not list_problems(site), 120, lambda: list_problems(site))


def test_a_dead_host_is_removed_and_no_alert_remains(site, watcher):
    site.power_off("npu3", orderly=False)
    watcher.wait("YrnodeDown", node="npu3")
    wait_until(lambda: site.hosts["npu1"].fetch_status()["nodes"]["npu3"]["state"] == "absent")
    site.operate("fence", "npu3", "--confirm-off", "--yes")
    site.change({"nodes.npu3": REMOVED, "groups.on-npu3": REMOVED, "router.groups": ["on-npu1", "on-npu2"]})
    site.deploy()
    site.operate("stop", "on-npu3", "--yes")
    watcher.wait_quiet(seconds=120)
    status = site.operate("status").stdout
    assert status.startswith("cluster prod: SERVING\n")
    assert "npu3" not in status
