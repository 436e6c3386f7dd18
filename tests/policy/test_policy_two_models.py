"""The decisions of a router's node about `pre` and `dec`, beside the ordinary model of `small`."""

from dataclasses import replace

import pytest

from tests.policy.test_policy_escalation import (
    SPLIT,
    add_fault,
    create_service,
    fail_test,
    set_group,
    set_result,
    settle,
)
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.layout import GroupLayout
from yrnode.model.revision import RolloutState
from yrnode.model.routing import RouterStatus
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.policy.routing.route import list_routes

LAYOUT = replace(SPLIT, groups=("pre", "dec", "small"), models=(("pre", "dec"), ("small",)))
FAILED_START = {"cause": Cause(Reason.START_FAILED, "", "HTTP 500 (KV transfer from http://a:1)"), "failures": 2}


def create_two_models():
    s = create_service(cache=False)
    cluster = s.cluster.with_record("small", s.cluster.records["pre"].record, 5)
    cluster = cluster.with_phase_report("small", "n1", PhaseReport(1, Phase.READY))
    layouts = {**s.group_layouts, "small": GroupLayout(("n1",))}
    return replace(s, cluster=cluster, group_layouts=layouts, router_layout=LAYOUT)


def pass_test(s):
    return settle(set_result(s, CheckStatus.OK))


def list_steps(s):
    return ["+".join(step.generations) for step in s.escalation.steps]


def test_each_model_is_tested_at_the_groups_that_respond():
    assert [route.answering for route in list_routes(create_two_models())] == [("dec",), ("small",)]


def test_a_response_of_the_other_model_does_not_end_the_escalation():
    s = settle(fail_test(create_two_models(), ranks_fail=1))
    assert (list_steps(s), s.escalation.detail) == (["dec"], "dec: HTTP 500")
    s = set_group(s, "dec", 2, Phase.STARTING)
    s = settle(set_result(s, CheckStatus.OK, route=list_routes(s)[0].generation))
    s = settle(fail_test(set_group(s, "dec", 2), ranks_fail=1))
    assert list_steps(s) == ["dec", "pre+dec"]


def test_the_ordinary_model_is_restarted_alone():
    s = pass_test(set_group(create_two_models(), "dec", 2, Phase.STARTING))
    s = settle(fail_test(s, ranks_fail=1))
    assert [(step.remedy.value, step.generations) for step in s.escalation.steps] == [("groups", {"small": 1})]


@pytest.mark.parametrize(("revision", "expected"), [("1-a", ["pre"]), ("2-b", [])])
def test_a_failed_transfer_at_the_start_restarts_prefill_only_with_a_revision_that_has_worked(revision, expected):
    rollout = RolloutState(revision)
    s = pass_test(set_group(create_two_models(), "dec", 2, Phase.STARTING, rollout=rollout))
    s = settle(set_group(s, "dec", 3, Phase.STARTING, rollout=rollout, **FAILED_START))
    assert list_steps(s) == expected


def test_the_relay_gets_the_faults_by_model():
    s = replace(create_two_models(), router=RouterStatus("vllm-router", ""))
    assert build_relay_state(add_fault(s, "pre"))["faulty_groups"] == ["pre", "dec"]
    state = build_relay_state(set_group(s, "dec", 2, Phase.STARTING))
    assert (state["groups"], state["lacking_stage"], state["faulty_groups"]) == (["small"], ["pre", "dec"], [])
