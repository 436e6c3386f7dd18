"""`datasystem: false`: groups run without workers."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import STORE, ClusterFile, cluster_file
from yrnode.config.load import load_cluster
from yrnode.model.errors import UsageError


def create_file() -> ClusterFile:
    """Two nodes, on a host without dscli."""
    return cluster_file(2).changed({"bin.dscli": "/missing"})


def test_a_connector_that_needs_the_datasystem_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(str(create_file().changed({"groups.serve.kv_connector": STORE})))
    with pytest.raises(UsageError, match=r"groups\.serve\.kv_connector\.ascend_store"):
        load_cluster(file)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_group_serves_and_heals() -> None:
    with cluster(create_file(), 2) as pair:
        pair.wait("serving", pair.is_serving, 120)
        assert set(pair.pids()) == {"n0 etcd", "n0 rank/serve/0", "n1 rank/serve/1"}
        for command, code in {"status": 0, "verify": 0, "cache": 0, "render": 0, "apply": 0, "kv-check": 2}.items():
            done = pair["n1"].cli(command, timeout=90)
            assert done.returncode == code, done
        os.kill(pair.pids()["n1 rank/serve/1"], signal.SIGKILL)
        pair.wait("healed", lambda: pair.get_generations() == {(2, "running")} and pair.is_serving(), 120)
