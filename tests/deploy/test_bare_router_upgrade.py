"""`deploy` upgrades a router that yrnode 0.6.0 runs without the relay, and restarts nothing."""

# Delete in 0.8.0.

import pytest

from tests.support.etcd import ETCD
from tests.support.releases import VERSION_0_6_0, build_release
from tests.support.revisions import SHORT_TRAFFIC_CHECK
from tests.support.routed_node import VLLM_ROUTER
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
def test_the_unchanged_file_is_deployed_and_the_relay_is_added_from_the_operators_machine(site):
    host = site.add_host()
    programs = {"etcd": str(ETCD), "vllm_router": VLLM_ROUTER}
    site.write_file(
        {"etcd": {"nodes": ["npu1"]}, "bin": programs, "router.kind": "vllm-router", "router.relay": False}
    )
    host.write("/etc/yrnode/cluster.yaml", site.file.read_text())
    host.run("ln", "-s", str(build_release(VERSION_0_6_0) / "yrnode"), "/usr/bin/yrnode")
    host.sh("cd /etc/yrnode; setsid yrnode run --init --config cluster.yaml </dev/null >/var/log/old.log 2>&1 &")
    wait_until(lambda: host.status().get("ready"), 120)
    before = host.pids()

    assert "npu1: upgraded" in site.deploy()
    assert host.pids() == before
    wait_until(lambda: "no-relay" in [problem["kind"] for problem in host.status()["problems"]])

    site.operate("apply", "--add-relay", "--rollout", "--yes", SHORT_TRAFFIC_CHECK)
    after = host.pids()
    assert "relay" in after
    site.deploy()
    assert host.pids() == after

    site.change({"env.A": "1"})
    with site.unchanged():
        assert "the relay cannot be off" in site.deploy(code=1)
