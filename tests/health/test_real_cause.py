"""Real nodes name the rank whose log has an error of its own, and ask for the operator if it cannot start."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster, cluster_of

pytestmark = pytest.mark.long


def list_closed_incidents(nodes: RunningCluster) -> list[Any]:
    return [incident for incident in json.loads(nodes["n0"].get("/incidents")[1]) if incident["state"] == "closed"]


def test_the_rank_with_its_own_exception_is_the_culprit(tmp_path: Path) -> None:
    with cluster(cluster_of(1, ranks=2, args=f", fake-faults: {tmp_path}"), 1, ready=True) as nodes:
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


def test_a_start_that_cannot_work_asks_for_the_operator_and_is_retried(tmp_path: Path) -> None:
    (tmp_path / "0.worker-start").write_text("lasting raise NPU out of memory")
    with cluster(cluster_of(1, args=f", fake-faults: {tmp_path}"), 1) as nodes:

        def list_advice() -> list[str]:
            incidents = nodes["n0"].status().get("incidents", [])
            return [i["advice"]["text"] for i in incidents if i["advice"]["runbook"] == "A rank cannot start"]

        assert "use more NPUs" in nodes.wait("the advice", list_advice, 180)[0]
        (tmp_path / "0.worker-start").unlink()
        nodes.wait_ready(180)
