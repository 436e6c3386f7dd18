"""A node that uses the etcd3 package: it works, and no component inherits the variables for its import."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from yrnode.process import process_table
from yrnode.store.etcd3_client import SWITCHES

pytestmark = pytest.mark.long


def test_a_node_on_the_etcd3_package() -> None:
    with yrnode(node_file(ranks=1, cache=True).changed({"etcd.client": "etcd3"})) as node:
        before = node.wait_ready()["components"]
        os.kill(before["etcd"]["pid"], signal.SIGKILL)

        def is_restarted() -> bool:
            now = node.status()
            return bool(
                now["ready"]
                and now["etcd"]["available"]
                and now["components"]["etcd"]["pid"] != before["etcd"]["pid"]
            )

        node.wait("etcd and its client", is_restarted, 60)
        after = node.status()["components"]
        assert {n: c["pid"] for n, c in after.items() if n != "etcd"} == {
            n: c["pid"] for n, c in before.items() if n != "etcd"
        }
        carriers = [
            p.pid for p in process_table.list_processes() if process_table.read_marks(p.pid)[1] == str(node.home)
        ]
        environments = [Path(f"/proc/{pid}/environ").read_text(errors="replace") for pid in carriers]
        assert len(environments) >= 3
        assert not [name for name in SWITCHES for text in environments if f"{name}=" in text]
