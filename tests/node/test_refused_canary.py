"""Servers that reject canaries, or need a key or a path for them, become ready and are never restarted."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import ClusterFile, node_file
from tests.support.etcd import free_port
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import check
from tests.support.revisions import read_file

WINDOWS = {"yrnode.node.runner.host_watch.PERIOD_S": 3, "yrnode.util.failure_counts.LASTING_S": 3}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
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


def create_file(directory: Path) -> ClusterFile:
    vllm = directory / "vllm"
    vllm.write_text(WRAPPER)
    vllm.chmod(0o755)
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
    checks = {"rank.canary": {"period": "500ms", "timeout": "1s"}}
    return node_file(bin={"vllm": vllm}, groups=groups, checks=checks, warn_only=["open models"])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with yrnode(create_file(tmp_path_factory.mktemp("refused")), ready=True) as node:
        yield node


def test_all_ranks_become_ready_and_are_not_restarted(node: RunningNode) -> None:
    before = node.pids()
    until = time.monotonic() + 3
    node.wait("several canaries", lambda: time.monotonic() > until)
    assert node.pids() == before
    assert node.get("/readyz")[0] == 200
    assert {g["generation"] for g in node.status()["groups"].values()} == {1}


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


def find_problem(node: RunningNode, kind: str, detail: str = "") -> dict | None:
    return next((p for p in node.status()["problems"] if p["kind"] == kind and detail in p["detail"]), None)


def test_lasting_rejections_are_a_problem(node: RunningNode) -> None:
    node.wait("the refusals", lambda: find_problem(node, "degraded", REJECTED["hidden"]), 120)


def test_a_removed_program_is_a_problem_until_it_returns(node: RunningNode) -> None:
    pids, program = node.pids(), Path(read_file(node)["bin"]["vllm"])
    gone = program.rename(program.with_name("gone"))
    assert str(program) in node.wait("the missing program", lambda: find_problem(node, "host-changed"), 120)["text"]
    gone.rename(program)
    node.wait("its return", lambda: not find_problem(node, "host-changed"), 120)
    assert node.pids() == pids
