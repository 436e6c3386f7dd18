"""Secrets of the cluster file and of requests are redacted in everything that yrnode shows or saves."""

from __future__ import annotations

import gzip
import http.client
import json
import subprocess
import time

import pytest

from tests.node.test_own_key import request
from tests.support.cluster_file import node_file
from tests.support.etcd import ETCDCTL, free_port
from tests.support.keys import etcd_url
from tests.support.node import RunningNode, manage, read_existing, yrnode
from tests.support.revisions import read_command_line, run_command
from tests.support.routed_node import Node, routed_file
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


@pytest.mark.parametrize("is_generated", [False, True])
def test_no_kind_of_api_key_is_shown_or_readable_by_others(tmp_path, is_generated):
    kinds = ("daemon", "script", "file", "config", "pending")
    keys = {} if is_generated else {kind: f"planted-{kind}-4be1" for kind in kinds}
    groups = {"daemon": {}}
    script = f"export A={keys.get('script')} B=$(cat {tmp_path}/key)"
    if keys:
        for name, text in (("env.sh", script), ("key", keys["file"]), ("vllm.yaml", f"api-key: {keys['config']}")):
            (tmp_path / name).write_text(text)
        groups |= {kind: {"env": {"VLLM_API_KEY": f"${{{name}}}"}} for kind, name in (("script", "A"), ("file", "B"))}
        groups["config"] = {"args": {"config": str(tmp_path / "vllm.yaml")}}
    groups = {name: {"model": name, "args": {}} | group for name, group in groups.items()}
    file = routed_file(groups, {"kind": "relay", "groups": list(groups)})
    with manage(Node(file.changed({"env_from": [tmp_path / "env.sh"]} if keys else {}), "n0"), start=False) as node:
        node.start({"VLLM_API_KEY": keys["daemon"]} if keys else {})
        node.wait_members(**dict.fromkeys(groups, "in"))
        keys["named"] = json.loads(node.cli("keys", "add", "team", "--yes", "-o", "json").stdout)["key"]
        if is_generated:
            run_command(node, "rollout")
            keys["generated"] = (node.dir / "n0/state/generated-api-key").read_text().strip()
        else:
            (tmp_path / "key").write_text(keys["pending"])
            run_command(node, "apply")
        for kind, key in keys.items():
            model = kind if kind in groups else "file" if kind == "pending" else "daemon"
            node.wait(f"the key of kind {kind}", lambda: request(node.router, key, model=model) == 200)  # noqa: B023
        texts = read_everything(node, but="state/revisions/") | {"etcd": read_etcd(node)}
        texts |= {name: read_command_line(pid) for name, pid in node.pids().items()}
        assert node.cli("collect", str(tmp_path / "a.tar.gz"), timeout=120).returncode == 0
        texts["collect"] = gzip.decompress((tmp_path / "a.tar.gz").read_bytes()).decode(errors="replace")
        readable = (path for path in node.dir.rglob("*") if path.is_file() and path.stat().st_mode & 0o044)
        texts |= {f"readable {path}": path.read_text(errors="replace") for path in readable}
    assert [(name, kind) for name, text in texts.items() for kind, key in keys.items() if key in text] == []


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
