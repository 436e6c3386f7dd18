"""`apply`, `rollout` and the return on real nodes with a real etcd."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.changing_cluster import SEQS
from tests.support.cluster import cluster
from tests.support.cluster_file import REMOVED, cluster_file
from tests.support.revisions import apply_changes, change_file, read_command_line, run_command, wait_for_target

pytestmark = pytest.mark.long


def test_only_a_rollout_changes_the_revision_and_a_wrong_flag_returns() -> None:
    with cluster(cluster_file(2, args={"max-num-seqs": 8}), 2, ready=True) as nodes:
        n0, n1, pids = nodes["n0"], nodes["n1"], nodes.pids()
        wait_for_target(n1, "serve", good=1)
        assert "no change" in run_command(n1, "apply")
        change_file(n1, {SEQS: 16})
        n1.wait("note", lambda: "were not applied" in run_command(n1, "restart", "serve", "--dry-run"))
        assert "8 -> 16   needs a rollout of serve" in run_command(n1, "apply", "--dry-run")
        assert "revision 2 is current, accepted by 2 of 2 nodes. Next: yrnode rollout serve" in run_command(
            n1, "apply"
        )
        assert nodes.pids() == pids

        def wait_for_generation(generation: int, flag: str) -> None:
            nodes.wait("restart", lambda: nodes.get_generations() == {(generation, "running")} and nodes.is_serving())
            assert all(flag in read_command_line(pid) for pid in nodes.pids("rank").values())

        assert "serve keeps revision 1" in run_command(n0, "restart", "serve")
        wait_for_generation(2, "--max-num-seqs 8")
        n1.kill()
        n1.start()
        nodes.wait_ready()
        os.kill(n1.pids()["rank/serve/1"], signal.SIGKILL)
        wait_for_generation(3, "--max-num-seqs 8")

        assert "OUTAGE" in run_command(n0, "rollout")
        wait_for_generation(4, "--max-num-seqs 16")
        assert "nothing to roll out" in run_command(n0, "rollout")

        apply_changes(n1, {SEQS: REMOVED, "groups.serve.args.max-num-seqz": 16})
        rejection = run_command(n1, "rollout", code=1).splitlines()[-1]
        assert "vLLM on n0 rejects the flags of serve" in rejection
        assert "--max-num-seqz" in rejection
        assert "serve rolls back to revision 2" in run_command(n1, "rollout", "--force", code=1)
        wait_for_generation(6, "--max-num-seqs 16")
        assert nodes.pids("etcd").items() <= pids.items()
        assert "skipping serve" in run_command(n0, "rollout", "--force")
        repeated = run_command(n1, "apply", "--rollout", code=1)
        assert "no change" in repeated
        assert "skipping serve" in repeated

        run_command(n0, "apply", "--revision", "1", "--rollout")
        wait_for_generation(7, "--max-num-seqs 8")
        assert "4 (current)" in run_command(n1, "config", "history")
        assert "8 -> 16" in run_command(n1, "config", "diff", "1", "2")
        assert "max-num-seqz" in run_command(n1, "config", "show", "3")

        # Only the script's result shows that the ranks cannot be built.
        (nodes.dir / "env.sh").write_text("export VLLM_PORT=tcp://10.0.0.1:80\n")
        assert "VLLM_PORT" in apply_changes(n0, {"env_from": ["./env.sh"]}, code=2)
        assert "revision 5 is current, accepted by 2 of 2" in run_command(n0, "apply", "--revision", "2")
        assert not any("Traceback" in node.output.read_text() for node in (n0, n1))
