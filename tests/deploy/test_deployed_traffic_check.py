"""The traffic check of a deployment over ssh. Only the second host has a relay."""

import pytest

from tests.support import netns
from tests.support.chat_traffic import TOOL_FLAGS, TOOLS, ChatTraffic, build_chat
from tests.support.cluster_file import REMOVED
from tests.support.images import IMAGE, LIMITS, TOOLLESS_IMAGE, add_podman, list_containers, needs_podman
from tests.support.ssh_site import MODEL, WITH_ETCD
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
GROUPS = ("on-npu1", "on-npu2")
FAILURE = "that on-npu2 completes, with status 400: tool calls need"
FULL_WATCH = "--traffic-timeout=1m"
LAYOUT = {
    "router": {"kind": "relay", "groups": list(GROUPS), "node": "npu2"},
    "etcd.nodes": ["npu2"],
    **{f"groups.{name}.args": TOOL_FLAGS for name in GROUPS},
}


def use_tools(site):
    url = f"http://{netns.address(1)}:8000"
    return ChatTraffic(url, lambda number: build_chat(number, model=MODEL, tools=TOOLS), 4, site.hosts["npu2"].in_net)


def test_dropped_tool_flags_are_rolled_back_also_from_a_node_without_a_relay(site):
    site.add_host()
    relay = site.add_host()
    site.write_file(LAYOUT)
    site.deploy(WITH_ETCD)
    with use_tools(site) as traffic:
        site.change({f"groups.{name}.args": REMOVED for name in GROUPS})
        output = site.deploy(WITH_ETCD, FULL_WATCH, code=1)
        assert FAILURE in output
        assert "--traffic-check off; on-npu1 rolls back to revision 1" in output
        wait_until(lambda: relay.fetch_status()["service"]["state"] == "serving", 120)
        assert FAILURE in site.operate("rollout", "on-npu1", "--yes", "--node=npu1", code=1).stderr
    assert set(traffic.statuses) == {200}
    site.deploy(WITH_ETCD, "--traffic-check=off")
    assert not any(target["pending"] for target in relay.fetch_status()["config"]["targets"])


@needs_podman
def test_an_image_that_rejects_tools_is_rolled_back(site):
    hosts = [add_podman(site.add_host()) for _ in GROUPS]
    site.write_file({**LAYOUT, "deploy": {"image": IMAGE, "container_options": list(LIMITS)}})
    site.deploy()
    with use_tools(site) as traffic:
        site.change({"deploy.image": TOOLLESS_IMAGE})
        output = site.deploy(FULL_WATCH, code=1)
    assert FAILURE in output
    assert "npu1: rolled back to the old container, which is serving" in output
    assert list(map(list_containers, hosts)) == [{"yrnode": f"{IMAGE} true always"}] * 2
    assert set(traffic.statuses) == {200}
