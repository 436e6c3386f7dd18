"""Secrets of the cluster file and of requests are redacted in everything that yrnode shows or saves."""

from __future__ import annotations

import http.client
import subprocess
import time

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import ETCDCTL, free_port
from tests.support.keys import etcd_url
from tests.support.node import RunningNode, read_existing, yrnode
from tests.support.waiting import scale

pytestmark = pytest.mark.long

KEY, TOKEN, PASSWORD = "planted-key-51c8", "planted-token-9a07", "planted-password-33fe"
LINK = "planted-link-70d2"


def test_secrets_are_redacted_everywhere() -> None:
    env = {"HF_TOKEN": TOKEN, "DB_PASSWORD": PASSWORD, "MIRROR": f"http://me:{LINK}@127.0.0.1:9/x"}
    with yrnode(node_file(ranks=1, cache=True, args={"api-key": KEY}, env=env), ready=True) as node:
        assert node.cli("verify").returncode == 0
        assert node.cli("drill", "kill", "rank/serve/0", "--yes", timeout=110).returncode == 0
        for verb in ("pause", "resume"):
            assert node.cli(verb, "serve", "--yes", "--reason", "a test").returncode == 0
        post(node, f"/control/stop?token={TOKEN}")
        node.wait("the rejected request", lambda: any(e["type"] == "request-rejected" for e in node.events()))
        node.wait_ready()
        texts = read_everything(node)
    assert [name for name, text in texts.items() for word in (KEY, TOKEN, PASSWORD, LINK) if word in text] == []
    assert "POST /control/stop by 127.0.0.1:" in texts["/events?since=0"]
    assert "yrnode pause serve --yes --reason" in texts["/events?since=0"]
    assert "***" in texts["render"]


def test_secrets_are_redacted_in_the_last_message_of_a_rank() -> None:
    with yrnode(node_file(ranks=1, args={"apikey": KEY})) as node:
        node.wait("the failure", lambda: node.status()["groups"].get("serve", {}).get("state") == "failed")
        own = (node.dir / "log/rank-serve-0.log").read_text()
        texts = read_everything(node, but="log/") | {
            "logs": node.cli("logs", "rank/serve/0").stdout,
            "etcd": read_etcd(node),
        }
    assert f"--apikey {KEY}" in own
    assert [name for name, text in texts.items() if KEY in text] == []
    for name in ("/status", "/events?since=0", "/", "status", "logs", "etcd"):
        assert "unrecognized arguments: --apikey ***" in texts[name], name


def test_secrets_are_redacted_in_the_last_message_of_a_router() -> None:
    words = f"giving up on http://me:{LINK}@127.0.0.1:9/x with "
    argv = ["python", "-c", f"import os, sys; sys.exit({words!r} + os.environ['DB_PASSWORD'])"]
    env = {"DB_PASSWORD": PASSWORD}
    router = {"node": "n0", "kind": "command", "port": free_port(), "health": "/", "argv": argv, "env": env}
    with yrnode(node_file(ranks=1, router=router)) as node:
        node.wait("its exit", lambda: node.component("router").get("last_failure"))
        own = (node.dir / "log/router.log").read_text()
        texts = read_everything(node, but="log/") | {"logs": node.cli("logs", "router").stdout}
    assert f"{words}{PASSWORD}" in own
    assert [name for name, text in texts.items() for word in (LINK, PASSWORD) if word in text] == []
    for name in ("/status", "/events?since=0", "/", "logs"):
        assert "giving up on http://***@127.0.0.1:9/x with ***" in texts[name], name


def read_etcd(node: RunningNode) -> str:
    """Everything that yrnode has written to etcd."""
    ask = [str(ETCDCTL), f"--endpoints={etcd_url(node)}", "get", "--prefix", "/yrnode/"]
    return subprocess.run(ask, capture_output=True, text=True, timeout=scale(20), check=True).stdout


def read_everything(node: RunningNode, but: str = "*") -> dict[str, str]:
    """All output of yrnode, and all files that it and its components have written, except in directory `but`."""
    texts = {path: node.get(path)[1] for path in ("/status", "/events?since=0", "/metrics", "/", "/cache")}
    texts["/stream"] = stream(node)
    texts |= {
        " ".join(w): node.cli(*w).stdout
        for w in (["render"], ["render", "-o", "json"], ["status"], ["events"], ["config", "show"])
    }
    assert all(texts.values()), {name for name, text in texts.items() if not text}
    # Includes the output of yrnode itself, which would be in the journal.
    files = [p for kind in ("*.log*", "*.json*") for p in node.dir.rglob(kind) if p.is_file()]
    # A saved revision is a copy of the cluster file, which no other user may read.
    files = [p for p in files if p.parent.name != "revisions" or p.stat().st_mode & 0o077]
    texts |= read_existing(p for p in files if but not in str(p.relative_to(node.dir)))
    assert str(node.output) in texts
    return texts


def stream(node: RunningNode, seconds: float = 2.0) -> str:
    host, _, port = node.api.partition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=scale(5))
    try:
        connection.request("GET", "/stream")
        response, end, found = connection.getresponse(), time.monotonic() + seconds, b""
        while time.monotonic() < end and found.count(b"\n\n") < 20:
            found += response.readline()
        return found.decode()
    finally:
        connection.close()


def post(node: RunningNode, path: str) -> None:
    host, _, port = node.api.partition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=scale(5))
    try:
        connection.request("POST", path, "{}", {"Authorization": f"Bearer {TOKEN}"})
        assert connection.getresponse().status == 405
    finally:
        connection.close()
