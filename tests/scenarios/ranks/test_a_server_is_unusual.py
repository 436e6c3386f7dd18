"""Servers that generate no text, listen on a Unix socket, or need a key for their canaries are supervised too."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.scenarios.ranks.observations import expect_restart, wait_for_problem, write_script
from tests.support.cluster_file import fake_group, node_file
from tests.support.etcd import free_port, free_ports
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import check, core
from tests.support.revisions import run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale_timeout

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.util.failure_counts.LASTING_S": 3}),
]
CHECKS = {"rank.canary": {"period": "1s", "timeout": scale_timeout(3)}}
GROUPS = {
    "embedding": {"runner": "pooling", "uds": "api.sock"},
    "score": {"fake-task": "score"},
    "transcription": {"fake-task": "transcription"},
    "encoder": {"ec-transfer-config": {"ec_role": "ec_producer"}},
    "completion": {"uds": "api.sock"},
}
"""Each has the name of its kind."""


@shared_stack
def node() -> Iterator[RunningNode]:
    """It has a cache, because the check of the cache must recognize each kind."""
    ports = free_ports(len(GROUPS))
    groups = {
        name: fake_group({"n0": 1}, ports[at], cache=True, args=args, devices={"n0": [at]})
        for at, (name, args) in enumerate(GROUPS.items())
    }
    with yrnode(node_file(cache=True, groups=groups, checks=CHECKS)) as node:
        yield node


def wait_for_detail(node: RunningNode, name: str, kind: str, text: str) -> None:
    node.wait(f"{text} in {name}", lambda: text in check(node, name, f"rank/{kind}/0")[1], 120)


@pytest.mark.parametrize("kind", GROUPS)
def test_each_kind_answers_its_test_request(node: RunningNode, kind: str) -> None:
    node.wait("an answer", lambda: (c := check(node, "canary", f"rank/{kind}/0"))[0] == "ok" and f"{kind}: " in c[1])
    # A single rank has no other whose prompt it could load.
    reason = "no other rank of the group" if kind == "completion" else "generates no text"
    wait_for_detail(node, "cache", kind, reason)


def test_verify_reaches_all_of_them(node: RunningNode) -> None:
    report = json.loads(node.cli("verify", "-o", "json", timeout=180).stdout)
    assert {name: rank["completion"] for name, rank in report["ranks"].items()} == {
        f"rank/{kind}/0": "ok" for kind in GROUPS
    }
    assert report["good"]
    assert report["ranks"]["rank/completion/0"]["local_queries"] > 0


def test_the_status_shows_the_socket(node: RunningNode) -> None:
    wait_for_detail(node, "health", "completion", f"{node.home}/rank-completion-0/api.sock/health: HTTP 200")


def test_a_frozen_engine_is_restarted_although_its_socket_remains(node: RunningNode) -> None:
    with expect_restart(node, "embedding") as restart:
        os.kill(core(node, "rank/embedding/0"), signal.SIGSTOP)
    assert restart["reason"] == "hung"


def test_a_drain_counts_requests_through_the_socket(node: RunningNode) -> None:
    """If it could not, it would wait for its timeout."""
    done = node.cli("drain", "--yes", "--timeout", "1h", timeout=180)
    assert done.returncode == 0, done.stderr
    node.wait("stopped ranks", lambda: node.component("rank/completion/0")["state"] == "stopped", 120)
    run_command(node, "start", "n0")


KEY = "sk-do-not-show-0123456789"
HIDDEN = "sk-nobody-was-told-9876543"
# A key and a name that are not in the cluster file.
WRAPPER = f"""case "$CASE" in
  hidden-key) export VLLM_API_KEY={HIDDEN} ;;
  hidden-name) set -- "$@" --served-model-name another ;;
esac
exec {sys.executable} -m yrnode.fake_vllm "$@"
"""
REJECTED = {"hidden": "HTTP 401", "unnamed": "HTTP 404"}
"""By group: the status of the answer to a canary."""


@shared_stack
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """Each of its groups has a key, a certificate or a name that a canary needs."""
    directory = tmp_path_factory.mktemp("guarded")
    vllm = write_script(directory / "vllm", WRAPPER)
    words = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=x", "-days", "99"]
    pair = ["-keyout", f"{directory}/key.pem", "-out", f"{directory}/cert.pem"]
    subprocess.run(["openssl", "req", "-x509", *words, *pair], check=True, capture_output=True)
    tls = {"ssl-certfile": directory / "cert.pem", "ssl-keyfile": directory / "key.pem", "root-path": "/v"}
    own_keys = {
        "argkey": {"args": {"api-key": KEY}},
        "envkey": {"env": {"VLLM_API_KEY": KEY}},
        "tls": {"args": tls},
        "hidden": {"env": {"CASE": "hidden-key"}},
        "unnamed": {"env": {"CASE": "hidden-name"}},
    }
    groups = {
        name: {"ranks": {"n0": 1}, "model": "demo", "port": free_port(), "devices": {"n0": [device]}, **keys}
        for device, (name, keys) in enumerate(own_keys.items())
    }
    with yrnode(node_file(bin={"vllm": vllm}, groups=groups, checks=CHECKS, warn_only=["open models"])) as node:
        yield node


def test_rejected_canaries_become_a_problem_but_restart_nothing(guarded: RunningNode) -> None:
    for group, answer in REJECTED.items():
        wait_for_detail(guarded, "canary", group, answer)
        assert check(guarded, "canary", f"rank/{group}/0")[0] == "unknown"
    wait_for_problem(guarded, "degraded", REJECTED["hidden"])
    assert guarded.get("/readyz")[0] == 200
    assert {group["generation"] for group in guarded.status()["groups"].values()} == {1}


@pytest.mark.parametrize("group", ["argkey", "envkey", "tls"])
def test_canaries_use_the_settings_of_the_cluster_file(guarded: RunningNode, group: str) -> None:
    guarded.wait("a good canary", lambda: check(guarded, "canary", f"rank/{group}/0")[0] == "ok")


def test_no_key_is_shown(guarded: RunningNode) -> None:
    shown = [guarded.get(path)[1] for path in ("/status", "/events?since=0", "/metrics", "/")]
    shown += [guarded.cli(*words).stdout for words in (("status",), ("render", "-o", "json"))]
    shown.append(guarded.output.read_text())
    assert all(shown)
    assert [text for text in shown if KEY in text or HIDDEN in text] == []
