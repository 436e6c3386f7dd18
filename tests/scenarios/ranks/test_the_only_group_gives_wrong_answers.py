"""A real node whose fake vLLM gives wrong answers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import wait_for_first_rounds
from tests.support.revisions import apply_changes, run_command, wait_for_target

pytestmark = pytest.mark.long
RANK = "rank/serve/0"


def wait_for_problem(node: RunningNode, kind: str, generation: int) -> None:
    def is_shown() -> bool:
        status = node.status()
        problems = [(p["kind"], p["advice"]["action_needed"]) for p in status.get("problems", ())]
        state = status.get("service", {}).get("state"), status["groups"].get("serve", {}).get("generation")
        return (kind, True) in problems and state == ("not-serving", generation)

    node.wait("the problem", is_shown, 120)


def wait_for_service(node: RunningNode) -> None:
    node.wait("the service", lambda: node.status().get("service", {}).get("state") == "serving", 120)


def test_wrong_answers_restart_a_lone_group_once_and_fail_a_rollout(tmp_path: Path) -> None:
    (bad := tmp_path / "bad").mkdir()
    (bad / "0.engine").write_text("lasting garbage")
    with yrnode(node_file(1, args={"fake-faults": tmp_path}, checks={"rank.answers": {"period": "1s"}})) as node:
        wait_for_first_rounds(node, RANK)
        (tmp_path / "0.engine").write_text("lasting garbage")
        wait_for_problem(node, "model-collapsed", 2)
        node.kill()
        node.start()
        wait_for_problem(node, "model-collapsed", 2)
        (tmp_path / "0.engine").unlink()
        wait_for_service(node)

        wait_for_target(node, "serve", good=1)
        apply_changes(node, {"groups.serve.model": "copy", "groups.serve.args.fake-faults": bad})
        output = run_command(node, "rollout", "--drain", "0s", code=1)
        assert "revision 2 failed: rank/serve/0 on n0 gives wrong answers" in output
        wait_for_target(node, "serve", revision=1, progress="ready")
