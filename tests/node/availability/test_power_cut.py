"""The steps of tests/arm with a simulated disk, boot and clock: a reboot, a killed rank, and hours without power."""

import json
import os
import shutil
import signal

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.ports import allocate_ports
from tests.support.synced_disk import SyncedDisk

RANK = "rank/serve/0"
REBOOT_S = 300
OFF_S = 3 * 3600


def read_availability(node):
    return json.loads(node.get("/availability")[1])


def boot(node, disk, ahead_s):
    shutil.rmtree(node.dir / "run", ignore_errors=True)
    node.start(prefix=disk.build_prefix(f"boot-{ahead_s}", ahead_s))
    node.wait_ready()
    node.wait("service", lambda: [i for i in read_availability(node)["intervals"][-1:] if i["state"] == "serving"])


@pytest.mark.long
def test_the_records_survive_a_reboot_and_a_power_cut():
    router = {"node": "n0", "port": allocate_ports(2), "kind": "relay", "groups": ["serve"]}
    with yrnode(node_file(1, router=router), start=False) as node:
        disk = SyncedDisk(node.home)
        boot(node, disk, 0)
        assert node.stop() == 0
        boot(node, disk, REBOOT_S)
        print(node.cli("availability").stdout)
        assert read_availability(node)["not_serving"]["planned_s"] > REBOOT_S
        outages = [i for i in read_availability(node)["intervals"] if i["state"] == "not-serving"]
        assert "yrnode was shut down" in outages[0]["cause"]["text"]
        numbers = [event["seq"] for event in node.events()]
        assert numbers == list(range(1, len(numbers) + 1))

        os.kill(node.pids()[RANK], signal.SIGKILL)
        node.wait_for_event(RANK, "ready", numbers[-1])
        node.wait_ready()
        events = node.events()
        node.wait("the sync", lambda: b'"seq": %d,' % events[-1]["seq"] in disk.read_synced()["events.jsonl"])
        node.kill_everything()
        disk.cut_power()
        boot(node, disk, REBOOT_S + OFF_S)
        print(node.cli("availability").stdout)
        assert [event for event in node.events() if event["seq"] <= events[-1]["seq"]] == events
        assert read_availability(node)["not_serving"]["unplanned_s"] > OFF_S
