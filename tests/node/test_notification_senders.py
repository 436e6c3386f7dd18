"""Three real notifiers on loopback, with a real receiver and prepared snapshots in place of a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from tests.policy.incident_snapshots import NO_ETCD, cluster, fault, starting
from tests.support.cluster_file import address, free_everywhere
from tests.support.waiting import until
from tests.support.webhook_receiver import WebhookReceiver
from yrnode.config.cluster import Cluster
from yrnode.features.notifications.notifier import Notifier
from yrnode.model.redaction import Redactor
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

pytestmark = pytest.mark.virtual_time

NODES = ("a", "b", "c")
SERVES = cluster()
RESTARTS = cluster(starting(fault("n1")))
WITHOUT_ETCD = cluster(**NO_ETCD)


async def wait_for(condition: Callable[[], object]) -> None:
    """Poll rarely, because each poll takes real time."""
    await until(lambda: asyncio.sleep(0.25, condition()), 120)


@dataclass
class PreparedState:
    node_name: str
    port: int
    view: Snapshot = field(default_factory=lambda: SERVES)
    problems: dict = field(default_factory=dict)
    may_use_address = True
    redact = Redactor()
    redact_cause = NodeState.redact_cause

    def create_snapshot(self, now: float) -> Snapshot:
        return replace(self.view, now=now)


class Senders:
    """A sender with another port is cut off from the others."""

    def __init__(self, chat: WebhookReceiver, directory: Path) -> None:
        self.chat = chat
        self.directory = directory
        self.port = free_everywhere(len(NODES), 2)
        self.states = {node: PreparedState(node, self.port) for node in NODES}
        self.running: dict[str, Notifier] = {}

    def start(self, node: str) -> None:
        state = self.states[node] = replace(self.states[node])

        def get_cluster() -> Cluster:
            nodes = {name: {"address": address(at)} for at, name in enumerate(NODES)}
            notify = self.chat.build_settings(kinds=["json"]) | {"port": state.port}
            groups = {"serve": {"ranks": {"a": 1}, "model": "m"}}
            return Cluster.model_validate({"cluster": "c", "nodes": nodes, "groups": groups, "notify": notify})

        self.running[node] = Notifier(state, EventLog(None), get_cluster, self.directory / node, lambda *_: "text")

    async def stop(self, node: str) -> None:
        await self.running.pop(node).close()

    def find_active(self) -> str:
        return next((node for node, notifier in self.running.items() if notifier.status.is_active), "")

    async def show(self, view: Snapshot, messages: int = 1) -> list[tuple[str, str]]:
        """Return the sender and the state of the messages that follow."""
        before = len(self.chat.list_messages())
        began_at = time.monotonic()
        for state in self.states.values():
            state.view = view
        await wait_for(lambda: len(self.chat.list_messages()) >= before + messages)
        found = self.chat.list_messages()[before:]
        print(*(f"{m.body['state']} from {m.body['node']} after {m.monotonic - began_at:.1f} s" for m in found))
        return sorted((m.body["node"], m.body["state"]) for m in found)


async def test_one_message_for_each_change_whichever_sender_is_left(tmp_path: Path) -> None:
    with WebhookReceiver() as chat:
        senders = Senders(chat, tmp_path)
        try:
            for node in NODES:
                senders.start(node)
            await wait_for((tmp_path / "c/notifications.json").exists)
            await wait_for(lambda: '"has_served": true' in (tmp_path / "c/notifications.json").read_text())

            # The active sender dies with etcd, and the next one dies after its message.
            await wait_for(senders.find_active)
            await senders.stop(first := senders.find_active())
            ((second, state),) = await senders.show(WITHOUT_ETCD)
            assert state == "unknown"
            await senders.stop(second)
            (last,) = senders.running
            await wait_for(senders.find_active)
            assert await senders.show(SERVES) == [(last, "serving")]

            # Both return with outdated files. Then the active sender is cut off.
            senders.start(first)
            senders.start(second)
            await wait_for(lambda: all(len(n._file.log.term.reached) == 3 for n in senders.running.values()))
            cut = senders.states[senders.find_active()]
            cut.port += 1
            reports = await senders.show(RESTARTS, messages=2)
            assert len({node for node, _ in reports}) == 2
            cut.port -= 1
            await senders.show(SERVES)

            # Another sender repeats a message that was rejected.
            chat.inject_error("json", (500, ""))
            ((node, _),) = await senders.show(RESTARTS)
            assert [a.body["node"] != node for a in chat.arrivals if a.error] == [True]
        finally:
            for node in list(senders.running):
                await senders.stop(node)
    states = [message.body["state"] for message in chat.list_messages()]
    assert states == ["unknown", "serving", "not-serving", "not-serving", "serving", "not-serving"]
