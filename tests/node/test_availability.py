"""Machines are powered off, and every node reports the outages that a client has had.

n0: the only etcd member, and the replica blue
n1: the only router, so it records the history
n2: the replica green
"""

from __future__ import annotations

import json
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from itertools import groupby
from typing import Any

import pytest

from tests.incidents.machines import NODES, RANK_PORT, ROUTER_PORT, Machines, Settings
from tests.support import netns
from tests.support.cluster_file import NO_PROBES, fake_group
from tests.support.routed_node import FAKE_PROXY, VLLM_ROUTER
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PERIOD_S = 0.25
TIMEOUT_S = 3.0
CHANGES = {
    "groups": {
        "blue": fake_group({"n0": 1}, RANK_PORT, args={"shutdown-timeout": 1}),
        "green": fake_group({"n2": 1}, RANK_PORT, args={"shutdown-timeout": 1}),
    },
    "router": {"node": "n1", "port": ROUTER_PORT, "groups": ["blue", "green"]},
    **(
        {"router.kind": "vllm-router", "bin.vllm_router": VLLM_ROUTER}
        if VLLM_ROUTER
        else {"router.script": FAKE_PROXY}
    ),
}


class Client(threading.Thread):
    """`results`: when each request was sent, and whether it was answered."""

    def __init__(self, host: netns.Namespace) -> None:
        super().__init__()
        self._host = host
        self.ended = threading.Event()
        self.results: list[tuple[float, bool]] = []

    def run(self) -> None:
        with self._host.entered(), ThreadPoolExecutor(32) as pool:
            while not self.ended.wait(PERIOD_S):
                pool.submit(self._send_request, time.time())

    def _send_request(self, sent_at: float) -> None:
        connection = HTTPConnection(netns.address(1), ROUTER_PORT, timeout=scale(TIMEOUT_S))
        body = json.dumps({"model": "demo", "prompt": str(sent_at), "max_tokens": 1})
        try:
            connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
            self.results.append((sent_at, b"completion_tokens" in connection.getresponse().read()))
        except (OSError, HTTPException):
            self.results.append((sent_at, False))
        finally:
            connection.close()

    def list_outages(self) -> list[tuple[float, float]]:
        runs = (list(run) for _, run in groupby(sorted(self.results), lambda result: result[1]))
        return [(run[0][0], run[-1][0] + PERIOD_S) for run in runs if not run[0][1] and len(run) >= 4]


@pytest.fixture
def site() -> Iterator[Machines]:
    machines = Machines(Settings(changes=CHANGES, checks=NO_PROBES))
    yield machines
    machines.close()


def wait_for_state(site: Machines, state: str, *nodes: str) -> None:
    site.wait(
        state, lambda: all(site[n].status().get("service", {}).get("state") == state for n in nodes or NODES), 240
    )


def read_report(site: Machines, node: str, until: float = 10.0**10) -> dict[str, Any]:
    return json.loads(site[node].get(f"/availability?until={until:.0f}")[1])


def wait_for_interval(site: Machines, node: str, state: str) -> None:
    """Until it has lasted for long enough that no other node can miss it."""

    def has_lasted() -> bool:
        last = read_report(site, node)["intervals"][-1:]
        return any(interval["state"] == state and interval["duration_s"] > 10 for interval in last)

    site.wait(f"{state} on {node}", has_lasted, 240)


def cause_faults(site: Machines) -> None:
    wait_for_interval(site, "n1", "serving")
    site.power_off("n1")
    wait_for_interval(site, "n2", "not-serving")
    shutil.rmtree(site["n1"].root / "state")
    site.power_on("n1")
    wait_for_state(site, "serving")

    site.run("n2", "stop", "all")
    wait_for_state(site, "stopped")
    site.run("n2", "start", "all")
    wait_for_state(site, "serving")

    site.power_off("n0")
    wait_for_interval(site, "n1", "reduced")
    site["n2"].send_signal("rank/green/0")
    wait_for_interval(site, "n1", "not-serving")
    site.power_on("n0")
    wait_for_state(site, "serving")


def test_every_node_reports_the_outages_of_the_client(site: Machines) -> None:
    wait_for_state(site, "serving")
    preview = site["n1"].cli("drain", "--dry-run").stdout
    print(preview, site["n1"].cli("status").stdout)
    assert "switching n1 off is an OUTAGE: there is no other router" in preview
    client = Client(site.switch.add_host("client", netns.address(9)))
    client.start()
    try:
        cause_faults(site)
    finally:
        client.ended.set()
        client.join()
        print(*(site[node].cli("availability").stdout for node in NODES), sep="\n")
    until = time.time()

    def read_equal_reports() -> dict[str, Any] | None:
        reports = {node: read_report(site, node, until) for node in NODES}
        # Without certificates, only the relay's own node has its counters. They are no part of the history.
        assert {node: list(each.pop("relays")) for node, each in reports.items()} == {
            "n0": [],
            "n1": ["n1"],
            "n2": [],
        }
        first, *others = reports.values()
        return first if time.time() > until + 1 and all(other == first for other in others) else None

    report = site.wait("the same report on all nodes", read_equal_reports)
    outages = [interval for interval in report["intervals"] if interval["state"] == "not-serving"]
    times = [[datetime.fromisoformat(outage[key]).timestamp() for key in ("since", "until")] for outage in outages]
    for name, found in (("client", client.list_outages()), ("yrnode", times)):
        print(name, [f"{began - times[0][0]:.1f} to {end - times[0][0]:.1f} s" for began, end in found])
    assert [planned for planned, _ in groupby(outage["planned"] for outage in outages)] == [False, True, False]
    assert outages[0]["cause"]["node"] == "n1"
    # Between two requests of the client, a shorter one may go unnoticed.
    for began, end in (outage for outage in times if outage[1] - outage[0] > 1):
        assert any(
            sent_at < end and not is_answered for sent_at, is_answered in client.results if sent_at > began - 1
        )
    assert [event for event in site["n2"].find_events("headline-changed") if event["message"].startswith("STOPPED")]
