"""The etcd of a node that has run before begins to require certificates, or also a user."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support.certs import make_certs
from tests.support.cluster_file import node_file
from tests.support.etcd import PASSWORD, enable_auth, post
from tests.support.node import RunningNode, read_existing, yrnode
from tests.support.releases import use_datasystem
from tests.support.revisions import apply_changes, run_command
from yrnode.process import process_table

pytestmark = pytest.mark.long


def test_the_printed_steps_protect_a_cluster_that_has_run_before() -> None:
    with yrnode(node_file(ranks=1, cache=True), ready=True) as node:
        assert "yrnode apply --local" in run_command(node, "certs")
        shutil.copytree(node.dir / "ca/n0/certs", node.dir / "certs")
        assert node.stop() == 0
        apply_changes(node, {"etcd.tls": "./certs"}, "--local")
        node.start()
        config = node.wait_ready()["config"]
        assert (config["revision"], [target for target in config["targets"] if target["pending"]]) == (2, [])
        assert "yrnode apply --local" not in run_command(node, "certs")


def test_certificates_and_a_user(tmp_path: Path) -> None:
    """Nothing restarts for that, and no secret is shown."""
    certs = make_certs(tmp_path)
    secret = tmp_path / "password"
    secret.write_text(f"{PASSWORD}\n")
    access = {
        "etcd.tls": {"ca": certs.ca, "cert": certs.cert("server"), "key": certs.key("server")},
        "etcd.auth": {"user": "node", "password_file": secret},
        "datasystem.args.etcd_cert": certs.cert("cn"),
        "datasystem.args.etcd_key": certs.key("cn"),
    }
    file = node_file(ranks=1, cache=True).changed(access | use_datasystem())
    with yrnode(file) as node:
        before = node.wait_ready()
        port = file["etcd"]["client_port"]

        def call(path: str, body: Mapping[str, Any]) -> object:
            return post(f"https://127.0.0.1:{port}", path, body, 5, certs.context)

        enable_auth(call, "/yrnode/", "/datasystem/")
        node.wait("restarted worker", lambda: node.cli("restart", "worker", "--yes").returncode == 0)
        now = node.wait("new worker", lambda: (s := node.status())["ready"] and has_new_worker(before, s) and s, 90)
        node.wait("etcd", lambda: node.status()["etcd"]["available"])
        assert now["components"]["etcd"]["pid"] == before["components"]["etcd"]["pid"]
        assert now["components"]["rank/serve/0"]["pid"] == before["components"]["rank/serve/0"]["pid"]
        check_password_hidden(node)


def has_new_worker(before: dict[str, Any], now: dict[str, Any]) -> bool:
    return bool(now["components"]["worker"]["instance"] != before["components"]["worker"]["instance"])


def check_password_hidden(node: RunningNode) -> None:
    """No command line, environment, response or file of the node contains the password."""
    texts = [node.get(path)[1] for path in ("/status", "/events?since=0", "/metrics", "/")]
    texts += [node.cli(*words).stdout for words in (["render"], ["render", "-o", "json"], ["status"])]
    texts += [node.tail(), *(p.read_text(errors="replace") for p in node.dir.rglob("*.log"))]
    texts += read_existing(p for p in node.dir.rglob("*.json*") if p.is_file()).values()
    for proc in process_table.list_processes():
        if process_table.read_marks(proc.pid)[1] == str(node.home):
            texts += read_existing(Path(f"/proc/{proc.pid}/{what}") for what in ("cmdline", "environ")).values()
    assert all(texts[:4])
    assert not [text for text in texts if PASSWORD in text]
