"""Stricter settings of a check act only after it has passed with them."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import Changes, cluster_file
from tests.support.revisions import apply_changes
from yrnode.model.check_result import CheckHistory, CheckResult, fail, ok
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.policy.revisions.changed_checks import get_limits, postpone_limits

RANK = "rank/serve/0"
CHECK = CheckSpec("check", period_s=2.0, timeout_s=10.0)
SHORT, OBSERVED = replace(CHECK, timeout_s=1.0), replace(CHECK, triggers_restart=False)
FAST, SLOW, FAILED = replace(ok(""), duration_s=0.1), replace(ok(""), duration_s=2.0), fail("")


def with_params(**params: float) -> CheckSpec:
    return replace(CHECK, params=params)


def create_spec(check: CheckSpec) -> ComponentSpec:
    return ComponentSpec(RANK, "rank", Tier.ENGINE, (), {}, Path(), Path(), checks=(check,))


@pytest.mark.parametrize(
    ("old", "new", "result", "expected"),
    [
        (CHECK, SHORT, FAST, SHORT),
        (CHECK, SHORT, SLOW, CHECK),
        (CHECK, SHORT, FAILED, CHECK),
        (CHECK, SHORT, replace(FAST, waited_s=2.0), CHECK),
        (SHORT, CHECK, FAILED, CHECK),
        (CHECK, replace(OBSERVED, timeout_s=1.0), FAILED, OBSERVED),
        (OBSERVED, CHECK, FAILED, OBSERVED),
        (OBSERVED, CHECK, SLOW, CHECK),
        (CHECK, replace(CHECK, failure_threshold=1), FAILED, CHECK),
        (with_params(answer_s=9), with_params(answer_s=1), FAST, with_params(answer_s=9)),
        (with_params(answer_s=9), with_params(answer_s=1), replace(FAST, waited_s=2), with_params(answer_s=9)),
        (with_params(answer_s=9), with_params(answer_s=1), replace(SLOW, waited_s=0.1), with_params(answer_s=1)),
        (with_params(stall_timeout_s=180), with_params(stall_timeout_s=3), FAST, with_params(stall_timeout_s=180)),
        (with_params(stall_timeout_s=180), with_params(stall_timeout_s=60), FAST, with_params(stall_timeout_s=60)),
        (with_params(stall_timeout_s=60), with_params(stall_timeout_s=90), FAILED, with_params(stall_timeout_s=90)),
    ],
)
def test_which_limits_act(old: CheckSpec, new: CheckSpec, result: CheckResult, expected: CheckSpec) -> None:
    view = ComponentView(create_spec(old), ComponentState.READY, 0.0, checks={"check": CheckHistory(result)})
    (found,) = postpone_limits(create_spec(new), view, {RANK: {"check": get_limits(old)}}).checks
    assert found == replace(expected, postponed=None if expected == new else get_limits(new))


def test_a_new_rank_begins_with_the_limits_of_another_one() -> None:
    (found,) = postpone_limits(create_spec(SHORT), None, {"rank/other/0": {"check": get_limits(CHECK)}}).checks
    assert found.timeout_s == CHECK.timeout_s


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("quick_commands")
def test_a_wrong_timeout_causes_no_restart_hides_no_hang_and_blocks_no_start() -> None:
    def with_timeouts(health: str, canary: str) -> Changes:
        checks = {
            "rank.health": {"period": "200ms", "timeout": health, "failures": 1},
            "rank.canary": {"period": "1s", "timeout": canary},
        }
        return {"checks": checks}

    with cluster(cluster_file(1).changed(with_timeouts("5s", "10s")), 1, ready=True) as nodes:
        node, pids = nodes["n0"], nodes.pids()

        def wait_for_problem(checks: str) -> None:
            text = f"new settings of check {checks} are not active"
            node.wait(text, lambda: any(text in problem["text"] for problem in node.status().get("problems", ())))

        apply_changes(node, with_timeouts("0.01ms", "1ms"))
        wait_for_problem("health, canary")
        node.kill()
        node.start()
        wait_for_problem("health, canary")
        node.wait("a result", lambda: node.component(RANK)["checks"]["health"]["status"] == "ok")
        assert nodes.pids() == pids

        os.kill(pids[f"n0 {RANK}"], signal.SIGSTOP)
        nodes.wait("restart", lambda: nodes.get_generations() == {(2, "running")} and nodes.is_serving(), 120)
        assert "no response within 5 s" in node.get_restart_cause()
        wait_for_problem("health, canary")

        apply_changes(node, with_timeouts("4s", "9s"))
        node.wait("new settings", lambda: (s := node.status())["ready"] and "new settings" not in str(s["problems"]))
        os.kill(node.pids()[RANK], signal.SIGSTOP)
        node.wait("new timeout", lambda: "no response within 4 s" in node.get_restart_cause(), 120)
