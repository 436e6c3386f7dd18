"""Machines are powered off, and every node reports the outages that a client has had. A chat gets each change once.

n0: the only etcd member, and the replica blue
n1: the only router, so it records the history
n2: the replica green
"""

from __future__ import annotations

import contextlib
import json
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.incidents.machines import NODES, RANK_PORT, ROUTER_PORT, Machines, Settings
from tests.support import netns
from tests.support.cluster_file import NO_PROBES, fake_group
from tests.support.routed_node import FAKE_PROXY, VLLM_ROUTER
from tests.support.waiting import scale
from tests.support.webhook_receiver import Arrival, WebhookReceiver

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
CHAT = "10.77.0.100"
DEADLINE_S = 240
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
def site(tmp_path: Path) -> Iterator[Machines]:
    receivers = {"json": {"kind": "json", **{f"{k}_file": str(tmp_path / f"json.{k}") for k in ("url", "secret")}}}
    settings = Settings(changes={**CHANGES, "notify.receivers": receivers}, checks=NO_PROBES)
    with contextlib.closing(Machines(settings)) as machines:
        yield machines


@pytest.fixture
def chat(site: Machines, tmp_path: Path) -> Iterator[WebhookReceiver]:
    with site.switch.add_host("chat", CHAT).entered():
        chat = WebhookReceiver(CHAT)
    with chat:
        chat.build_settings(tmp_path)
        yield chat
        print_timeline(site, chat)


def print_timeline(site: Machines, chat: WebhookReceiver) -> None:
    lines = [(arrival.at, arrival.text) for arrival in chat.arrivals]
    for name in NODES:
        events = json.loads(site[name].get("/events?since=0")[1] or "[]")
        shown = (event for event in events if event["type"] in ("headline-changed", "notification-failed"))
        lines += [(event["at"], f"{name} {event['type']}: {event['message']}") for event in shown]
    print(*(f"{at:.1f} {text}" for at, text in sorted(lines)), sep="\n")


def wait_for_state(site: Machines, state: str, *nodes: str) -> None:
    site.wait(
        state,
        lambda: all(site[n].status().get("service", {}).get("state") == state for n in nodes or NODES),
        DEADLINE_S,
    )


def read_report(site: Machines, node: str, until: float = 10.0**10) -> dict[str, Any]:
    return json.loads(site[node].get(f"/availability?until={until:.0f}")[1])


def wait_for_interval(site: Machines, node: str, state: str) -> None:
    """Until it has lasted for long enough that no other node can miss it."""

    def has_lasted() -> bool:
        last = read_report(site, node)["intervals"][-1:]
        return any(interval["state"] == state and interval["duration_s"] > 10 for interval in last)

    site.wait(f"{state} on {node}", has_lasted, DEADLINE_S)


def wait_for_message(site: Machines, chat: WebhookReceiver, **fields: object) -> Arrival:
    """Wait until the last message has these fields."""

    def find_message() -> Arrival | None:
        return next((m for m in chat.list_messages()[-1:] if fields.items() <= m.body.items()), None)

    return site.wait(f"message with {fields}", find_message, DEADLINE_S)


def lose_the_router_with_its_disk(site: Machines) -> None:
    wait_for_interval(site, "n1", "serving")
    site.power_off("n1")
    wait_for_interval(site, "n2", "not-serving")
    shutil.rmtree(site["n1"].root / "state")
    site.power_on("n1")
    wait_for_state(site, "serving")


def stop_all_while_only_n0_reaches_the_chat(site: Machines, chat: WebhookReceiver) -> None:
    """So n0 becomes the sender."""
    for name in NODES[1:]:
        site.switch.nodes[name].run("ip", "route", "add", "unreachable", CHAT)
    site.run("n2", "stop", "all")
    wait_for_state(site, "stopped")
    wait_for_message(site, chat, state="stopped", node="n0")
    site.run("n2", "start", "all")
    wait_for_state(site, "serving")
    over = wait_for_message(site, chat, over=True)

    def has_record(name: str) -> bool:
        """A sender that dies before it has passed on the receiver's answer causes a repetition."""
        receivers = json.loads(site[name].cli("notify", "-o", "json").stdout or "{}").get("receivers", {})
        return (receivers.get("json", {}).get("accepted_at") or 0.0) >= over.at - 0.001

    for name in NODES[1:]:
        site.switch.nodes[name].run("ip", "route", "del", "unreachable", CHAT)
    site.wait("the record on the other nodes", lambda: all(map(has_record, NODES[1:])), DEADLINE_S)


def lose_the_sender_with_etcd_and_then_the_last_replica(site: Machines, chat: WebhookReceiver) -> None:
    earlier_count = len(chat.arrivals)
    site.power_off("n0")
    wait_for_interval(site, "n1", "reduced")
    message = site.wait("a message", lambda: chat.arrivals[earlier_count:], DEADLINE_S)[0]
    assert message.body["state"] in ("unknown", "not-serving")
    assert "etcd" in message.text
    site["n2"].send_signal("rank/green/0")
    wait_for_interval(site, "n1", "not-serving")
    site.power_on("n0")
    wait_for_state(site, "serving")


def assert_continuous(messages: list[Arrival]) -> None:
    """Each sender has had the record of the previous message. A busy host may cause further, true messages."""
    for earlier, later in pairwise(messages):
        assert later.body["previous_state"] == earlier.body["state"]
        assert ("action needed" in later.text.splitlines()[1]) == earlier.body["action_needed"]
        assert (
            later.body["action_needed"]
            or earlier.body["action_needed"]
            or later.body["state"] != earlier.body["state"]
        )


def test_every_node_reports_the_outages_and_the_chat_gets_each_change_once(
    site: Machines, chat: WebhookReceiver
) -> None:
    wait_for_state(site, "serving")
    assert chat.arrivals == []
    preview = site["n1"].cli("drain", "--dry-run").stdout
    assert "switching n1 off is an OUTAGE: there is no other router" in preview
    client = Client(site.switch.add_host("client", netns.address(9)))
    client.start()
    try:
        lose_the_router_with_its_disk(site)
        stop_all_while_only_n0_reaches_the_chat(site, chat)
        lose_the_sender_with_etcd_and_then_the_last_replica(site, chat)
    finally:
        client.ended.set()
        client.join()
        print(site["n2"].cli("availability").stdout)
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

    wait_for_message(site, chat, over=True)
    assert any(message.body["action_needed"] for message in chat.arrivals)
    assert_continuous(chat.arrivals)
    assert chat.list_violations() == []
