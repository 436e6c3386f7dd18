"""Real daemons report each change once, also when etcd and the active sender die together."""

from __future__ import annotations

import contextlib
import itertools
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.incidents.machines import NODES, Machines, Settings
from tests.support import guarded_daemon
from tests.support.cluster_file import node_file
from tests.support.node import read_existing, yrnode
from tests.support.webhook_receiver import KINDS, SECRET, TOKEN, Arrival, WebhookReceiver

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DEADLINE_S = 240
CHAT = "10.77.0.100"


def read_senders(node) -> dict:
    return json.loads(node.cli("notify", "-o", "json").stdout or "{}")


def print_timeline(machines: Machines, chat: WebhookReceiver) -> None:
    lines = [(arrival.at, arrival.text) for arrival in chat.arrivals]
    for name in NODES:
        events = json.loads(machines[name].get("/events?since=0")[1] or "[]")
        shown = (event for event in events if event["type"] in ("headline-changed", "notification-failed"))
        lines += [(event["at"], f"{name} {event['type']}: {event['message']}") for event in shown]
    print(*(f"{at:.1f} {text}" for at, text in sorted(lines)), sep="\n")


@contextlib.contextmanager
def start_machines(directory: Path) -> Iterator[tuple[Machines, WebhookReceiver]]:
    receivers = {"json": {"kind": "json", **{f"{k}_file": str(directory / f"json.{k}") for k in ("url", "secret")}}}
    with contextlib.closing(Machines(Settings(changes={"notify.receivers": receivers}))) as machines:
        with machines.switch.add_host("chat", CHAT).entered():
            chat = WebhookReceiver(CHAT)
        with chat:
            chat.build_settings(directory)
            try:
                yield machines, chat
            finally:
                print_timeline(machines, chat)


def assert_continuous(messages: list[Arrival]) -> None:
    """Each sender has had the record of the previous message. A busy host may cause further, true messages."""
    for earlier, later in itertools.pairwise(messages):
        assert later.body["previous_state"] == earlier.body["state"]
        assert ("action needed" in later.text.splitlines()[1]) == earlier.body["action_needed"]
        assert (
            later.body["action_needed"]
            or earlier.body["action_needed"]
            or later.body["state"] != earlier.body["state"]
        )


def test_each_change_is_reported_once_also_if_the_sender_dies_with_etcd(tmp_path: Path) -> None:
    with start_machines(tmp_path) as (machines, chat):

        def wait_for_message(**fields: object) -> Arrival:
            def find_message() -> Arrival | None:
                return next((m for m in chat.list_messages()[-1:] if fields.items() <= m.body.items()), None)

            return machines.wait(f"message with {fields}", find_message, DEADLINE_S)

        def wait_for_record(message: Arrival, node: str) -> None:
            """A sender that dies before it has passed on the receiver's answer causes a repetition."""

            def has_record() -> bool:
                receiver = read_senders(machines[node]).get("receivers", {}).get("json", {})
                return (receiver.get("accepted_at") or 0.0) >= message.at - 0.001

            machines.wait(f"the record on {node}", has_record, DEADLINE_S)

        machines.wait_ready(DEADLINE_S)
        assert chat.arrivals == []

        # Only n0 can reach the receiver, so it becomes the sender.
        for name in NODES[1:]:
            machines.switch.nodes[name].run("ip", "route", "add", "unreachable", CHAT)
        machines.run("n2", "pause", "decode")
        wait_for_message(state="serving", action_needed=True, node="n0")
        for name in NODES[1:]:
            machines.switch.nodes[name].run("ip", "route", "del", "unreachable", CHAT)
        machines.run("n2", "resume", "decode")
        over = wait_for_message(over=True)
        for name in NODES[1:]:
            wait_for_record(over, name)

        # n0 dies with the only etcd.
        before = len(chat.arrivals)
        machines.power_off("n0")
        second = machines.wait("a message", lambda: chat.arrivals[before:], DEADLINE_S)[0]
        assert second.body["state"] in ("unknown", "not-serving")
        assert "etcd" in second.text
        machines.power_on("n0")
        wait_for_message(over=True)

        assert_continuous(chat.arrivals)
        assert chat.list_violations() == []


@pytest.mark.usefixtures("quick_commands")
def test_one_node_follows_apply_shows_failures_and_hides_secrets(tmp_path: Path) -> None:
    file = node_file(ranks=1)
    guard = tmp_path / "guard"
    with WebhookReceiver() as chat, yrnode(file, start=False) as node:
        node.start(prefix=guarded_daemon.build_prefix(guard))
        node.wait_ready(DEADLINE_S)
        node.wait_for_etcd()
        assert "has no notify section" in node.cli("notify", "--test").stderr

        node.config.write_text(str(file.changed({"notify": chat.build_settings()})))
        rejected = node.cli("apply", "--yes")
        assert (rejected.returncode, "url_file" in rejected.stderr) == (2, True)
        node.config.write_text(str(file.changed({"notify": chat.build_settings(tmp_path) | {"language": "zh"}})))
        assert "takes effect now" in node.cli("apply", "--yes").stdout

        chat.inject_error("feishu", (200, {"code": 19024, "msg": f"no keyword for {TOKEN}"}), 99)
        tested = node.cli("notify", "--test")
        assert (tested.returncode, tested.stdout.count(": accepted")) == (1, 4)
        assert "(feishu): FAILED: error 19024: no keyword for ***" in tested.stdout

        chat.arrivals.clear()
        assert node.cli("stop", "serve", "--yes").returncode == 0
        node.wait("the failure", lambda: "notification to feishu failed" in node.cli("status").stdout, DEADLINE_S)
        assert "error 19024" in node.find_events("notification-failed")[-1]["detail"]
        assert 'yrnode_notify_faults{node="n0"} 1' in node.get("/metrics")[1]
        chat.clear_errors()
        node.wait("all messages", lambda: all(map(chat.list_messages, KINDS)), DEADLINE_S)
        node.wait("its end", lambda: 'yrnode_notify_faults{node="n0"} 0' in node.get("/metrics")[1], DEADLINE_S)
        assert guard.read_text() == ""

        # The next daemon reads from its disk what was sent.
        node.kill()
        node.start()
        node.wait("the daemon", lambda: node.status()["components"], DEADLINE_S)
        assert node.cli("start", "serve", "--yes").returncode == 0
        node.wait("the end", lambda: all(len(chat.list_messages(kind)) > 1 for kind in KINDS), DEADLINE_S)
        for kind in KINDS:
            stopped, over = chat.list_messages(kind)
            assert ("服务已停止" in stopped.headline, "已恢复" in over.text) == (True, True)
        assert chat.list_violations() == []

        node.config.write_text(str(file.changed({"notify": chat.build_settings()})))
        commands = ("status", "events", "render", "check --quick", "config show", "config diff", "notify")
        texts = {command: node.cli(*command.split(), timeout=DEADLINE_S) for command in commands}
        shown = {command: done.stdout + done.stderr for command, done in texts.items()}
        shown |= read_existing([node.output, *node.home.glob("*.json*")]) | {"apply": rejected.stderr}
        assert node.cli("collect", str(tmp_path / "all.tar.gz"), timeout=DEADLINE_S).returncode == 0
        with tarfile.open(tmp_path / "all.tar.gz") as archive:
            shown |= {m.name: archive.extractfile(m).read().decode(errors="replace") for m in archive if m.isfile()}
    assert [name for name, output in shown.items() if TOKEN in output or SECRET in output] == []
