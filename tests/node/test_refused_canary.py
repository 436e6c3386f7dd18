"""Servers that reject canaries, or need a key or a path for them, become ready and are never restarted."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd import free_ports
from tests.support.node import SMALL_WORKER, RunningNode, yrnode
from tests.support.rank_client import check

pytestmark = pytest.mark.long
KEY = "sk-do-not-show-0123456789"
HIDDEN = "sk-nobody-was-told-9876543"
# A key and a name that are not in the cluster file.
WRAPPER = f"""#!/bin/sh
case "$CASE" in
  hidden-key) export VLLM_API_KEY={HIDDEN} ;;
  hidden-name) set -- "$@" --served-model-name another ;;
esac
exec {sys.executable} -m yrnode.fake_vllm "$@"
"""
REJECTED = {"hidden": "HTTP 401", "unnamed": "HTTP 404"}
"""By group: the status of the answer to a canary."""


def text(directory: Path) -> str:
    vllm = directory / "vllm"
    vllm.write_text(WRAPPER)
    vllm.chmod(0o755)
    words = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=x", "-days", "1"]
    pair = ["-keyout", f"{directory}/key.pem", "-out", f"{directory}/cert.pem"]
    subprocess.run(["openssl", "req", "-x509", *words, *pair], check=True, capture_output=True)
    tls = f"{{ssl-certfile: {directory}/cert.pem, ssl-keyfile: {directory}/key.pem, root-path: /v}}"
    etcd, peer, worker, api, *ports = free_ports(9)
    assert len({etcd, peer, worker, api, *ports}) == 9
    groups = {
        "argkey": f"args: {{api-key: {KEY}}}",
        "envkey": f"env: {{VLLM_API_KEY: {KEY}}}",
        "tls": f"args: {tls}",
        "hidden": "env: {CASE: hidden-key}",
        "unnamed": "env: {CASE: hidden-name}",
    }
    lines = [
        f"  {name}: {{ranks: {{n0: 1}}, model: demo, port: {port}, devices: {{n0: [{port}]}}, {own}}}"
        for (name, own), port in zip(groups.items(), ports, strict=True)
    ]
    return f"""
cluster: refused
nodes: {{n0: {{address: 127.0.0.1}}}}
bin: {{vllm: {vllm}}}
etcd: {{nodes: [n0], client_port: {etcd}, peer_port: {peer}}}
datasystem: {{port: {worker}, {SMALL_WORKER}}}
checks: {{rank.canary: {{period: 500ms, timeout: 1s}}}}
api: {{listen: "127.0.0.1:{api}"}}
state_dir: ./state
run_dir: ./run
log_dir: ./log
groups:
""" + "\n".join(lines)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with yrnode(text(tmp_path_factory.mktemp("refused")), ready=True) as node:
        yield node


def test_all_ranks_become_ready_and_are_not_restarted(node: RunningNode) -> None:
    before = node.pids()
    until = time.monotonic() + 3
    node.wait("several canaries", lambda: time.monotonic() > until)
    assert node.pids() == before
    assert node.get("/readyz")[0] == 200
    assert {g["generation"] for name, g in node.status()["groups"].items() if name != "cache"} == {1}


@pytest.mark.parametrize("group", REJECTED)
def test_a_rejected_canary_is_no_failure(node: RunningNode, group: str) -> None:
    # On a busy host, a single canary may exceed its timeout of 1 s.
    status, _ = node.wait(
        "the rejection", lambda: REJECTED[group] in (c := check(node, "canary", f"rank/{group}/0"))[1] and c
    )
    assert status == "unknown"


@pytest.mark.parametrize("group", ["argkey", "envkey", "tls"])
def test_canaries_use_the_settings_of_the_cluster_file(node: RunningNode, group: str) -> None:
    node.wait("a good canary", lambda: check(node, "canary", f"rank/{group}/0")[0] == "ok")


def test_no_key_is_shown(node: RunningNode) -> None:
    shown = [node.get(path)[1] for path in ("/status", "/events?since=0", "/metrics", "/")]
    shown += [node.cli(*words).stdout for words in (("status",), ("render", "-o", "json"))]
    shown.append(node.output.read_text())
    assert all(shown)
    assert [text for text in shown if KEY in text or HIDDEN in text] == []
