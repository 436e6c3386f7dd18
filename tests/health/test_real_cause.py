"""Real nodes name the rank whose log has an error of its own, and the fault of a host that explains it."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file

pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.runner.host_watch.SHORT_PERIOD_S": 3.0})]


def list_closed_incidents(nodes: RunningCluster) -> list[Any]:
    return [incident for incident in json.loads(nodes["n0"].get("/incidents")[1]) if incident["state"] == "closed"]


def test_the_rank_with_its_own_exception_is_the_culprit(tmp_path: Path) -> None:
    with cluster(cluster_file(1, ranks=2, args={"fake-faults": tmp_path}), 1, ready=True) as nodes:
        (tmp_path / "1.engine").write_text("raise a planted fault")
        (first,) = nodes.wait("the first incident", lambda: list_closed_incidents(nodes), 180)
        (culprit,) = first["culprits"]
        assert (culprit["component"], first["certainty"]) == ("rank/serve/1", "certain")
        assert "a planted fault" in culprit["detail"]

        # This worker stays alive, so only the stop of the group leads to its log.
        nodes.wait_ready()
        with open(nodes.dir / "n0/log/rank-serve-1.log", "a") as log:
            for line in ("WorkerProc hit an exception.", "RuntimeError: a copy failed, error code is 507011"):
                log.write(f"(Worker_TP1 pid=1) ERROR 01-01 10:00:00 [executor.py:1] {line}\n")
        (tmp_path / "0.engine").write_text("raise [gloo] Connection closed by peer")
        second, *_ = nodes.wait("the second incident", lambda: list_closed_incidents(nodes)[:-1], 180)
        assert [(c["component"], c["error"]) for c in second["culprits"]] == [("rank/serve/1", "npu-exception")]


def test_a_failed_start_and_a_check_of_the_host_find_the_cause_behind_two_victims(tmp_path: Path) -> None:
    link = tmp_path / "link"
    for name in ("npu-smi", "hccn_tool"):
        (tmp_path / name).write_text(f"#!/bin/sh\ncat {link}\n")
        (tmp_path / name).chmod(0o755)
    file = cluster_file(2, args={"fake-faults": tmp_path})
    with cluster(file.changed({"nodes.n1.env.PATH": f"{tmp_path}:{os.environ['PATH']}"}), 2, ready=True) as nodes:

        def list_culprits() -> list[tuple[str, str]]:
            return [(c["node"], c["error"]) for i in nodes["n0"].status().get("incidents", ()) for c in i["culprits"]]

        def list_faulty_hosts() -> list[str]:
            return [p["node"] for p in nodes["n0"].status().get("problems", ()) if p["kind"] == "host-fault"]

        link.write_text("link status: DOWN")
        (tmp_path / "1.worker-start").write_text("lasting raise EJ0002: no port")
        (tmp_path / "0.engine").write_text("raise [gloo] Connection closed by peer")
        nodes.wait("the cause", lambda: list_culprits() == [("n1", "npu-port-down")], 180)
        assert nodes.wait("the finding", list_faulty_hosts) == ["n1"]
        (tmp_path / "1.worker-start").unlink()
        link.write_text("link status: UP")
        nodes.wait_ready(180)
        nodes.wait("the end of the problem", lambda: not list_faulty_hosts())
