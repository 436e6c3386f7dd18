"""An operator adds notifications to a running node, tests them, and gets each change once."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pytest

from tests.support import guarded_daemon
from tests.support.cluster_file import node_file
from tests.support.node import read_existing, yrnode
from tests.support.webhook_receiver import KINDS, SECRET, TOKEN, WebhookReceiver

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DEADLINE_S = 240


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
