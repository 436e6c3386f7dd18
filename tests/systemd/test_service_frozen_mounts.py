"""The unit on a real systemd, while the mount of all its directories does not answer."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

import pytest

from tests.support.cluster_file import ClusterFile, node_file
from tests.support.freezable_mount import FreezableMount
from tests.support.waiting import repeat_for
from tests.systemd.systemd_host import UNIT, Service

FROZEN_S = 35
"""Longer than the watchdog, and than the slowest check of the worker needs to fail."""


def build_file(path: str) -> ClusterFile:
    """The worker writes to the mount too, and must not count as hung."""
    return node_file(cache=True, state_dir=f"{path}/state", run_dir=f"{path}/run", log_dir=f"{path}/log")


@pytest.mark.long
def test_the_watchdog_does_not_end_the_daemon() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="yrt-", dir="/tmp") as path,
        contextlib.closing(FreezableMount(Path(path), "fuse")) as mount,
        contextlib.closing(Service(build_file(path), mount.path)) as service,
    ):
        service.drop_in("watchdog", "WatchdogSec=8s")
        service.box.systemctl("start", UNIT)
        service.wait_ready()
        main, rank = service.main(), service.pids()["rank/serve/1"]
        with mount.frozen():
            service.box.run("kill", "-KILL", str(rank))
            for _ in repeat_for(FROZEN_S):
                assert service.get("/livez")[0] == 200
            service.wait("the mount's name", lambda: f"mount {path} " in service.tail())
        service.wait("a new rank", lambda: service.pids()["rank/serve/1"] not in (rank, None), 120)
        service.wait_ready()
        assert (service.main(), service.box.show("NRestarts")) == (main, "0")
        assert [e for e in service.events() if e["reason"] == "hung"] == []
