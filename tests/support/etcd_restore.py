"""Restore etcd from a backup, as an operator does."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.support.etcd import ETCDCTL
from tests.support.keys import etcd_url
from tests.support.node import RunningNode
from tests.support.revisions import read_file
from tests.support.waiting import scale


def etcdctl(*words: str) -> None:
    subprocess.run([str(ETCDCTL), *words], check=True, capture_output=True, timeout=scale(30))


def copy_store(node: RunningNode, copy: Path) -> None:
    etcdctl("--endpoints", etcd_url(node), "snapshot", "save", str(copy))


def put_back(node: RunningNode, copy: Path) -> None:
    """Stop the only etcd member, restore its data directory from the backup, and start it again."""
    data = node.home / "etcd"
    mark = (data / "yrnode.json").read_bytes()
    assert node.cli("stop", "etcd", "--yes").returncode == 0
    node.wait("etcd stopped", lambda: node.component("etcd")["state"] == "stopped")
    shutil.rmtree(data)
    file = read_file(node)
    first = f"http://{file['nodes']['n0']['address']}:{file['etcd']['peer_port']}"
    etcdctl(
        *("snapshot", "restore", str(copy), "--data-dir", str(data), "--name", "n0"),
        *("--initial-cluster", f"n0={first}", "--initial-advertise-peer-urls", first),
    )
    (data / "yrnode.json").write_bytes(mark)
    assert node.cli("start", "etcd", "--yes").returncode == 0
