"""With `restarts.only_exits`, each verdict but an exit is reported instead of carried out."""

from dataclasses import replace

import pytest

from tests.policy import test_policy_engine_recovery as recovery
from tests.policy import test_policy_escalation as escalation
from tests.policy.incident_snapshots import cluster, get_status
from tests.policy.snapshots import ACTS, DEATH, FAILING, RANKS, record, serve, snapshot, view
from tests.policy.test_policy_wrong_answers import ON_TRIAL
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.node.reporting.detectors import detect_withheld_restarts
from yrnode.policy.components import phase
from yrnode.policy.plan import decide_actions
from yrnode.policy.revisions import trial
from yrnode.policy.withheld_restarts import find_withheld_restarts

RANK = RANKS[0]


def switch_on(s):
    return replace(s, settings=RestartSettings(only_exits=True))


def failing(name):
    return view(name, ComponentState.UNHEALTHY, checks={"acts": FAILING})


def late(name):
    return view(name, ComponentState.STARTING, deadline=50.0)


def lose_process(rank):
    spec = replace(rank.spec, checks=(*rank.spec.checks, replace(ACTS, name="processes")))
    return replace(rank, spec=spec, checks={**rank.checks, "processes": FAILING})


def list_stopped(s):
    return [action.name for action in decide_actions(s) if action.operation.value in ("stop", "restart")]


@pytest.mark.parametrize("create", [failing, late])
@pytest.mark.parametrize("name", ["etcd", "worker", RANK, "router"])
def test_a_verdict_is_only_reported(name, create):
    s = snapshot(create(name))
    targets = [s.components[name].restart_unit]
    assert (list_stopped(s), find_withheld_restarts(s)) == (targets, {})
    assert (list_stopped(switch_on(s)), list(find_withheld_restarts(switch_on(s)))) == ([], targets)


@pytest.mark.parametrize("create", [failing, late])
@pytest.mark.parametrize("end", [lose_process, lambda rank: replace(rank, exit_cause=DEATH)])
def test_no_verdict_hides_an_exit(create, end):
    assert "serve" in list_stopped(switch_on(snapshot(create(RANKS[0]), end(create(RANKS[1])))))


def test_the_status_has_the_command_and_announces_no_restart():
    s = switch_on(cluster(record(), failing(RANK)))
    status = get_status(replace(s, problems={"withheld restarts": detect_withheld_restarts(s)}))
    assert status["service"]["headline"].startswith("NOT SERVING")
    advice = [(problem["advice"]["action_needed"], problem["advice"]["commands"]) for problem in status["problems"]]
    assert advice == [(True, ["yrnode restart serve"])] * 2


def test_a_late_start_still_fails_a_new_revision():
    s = switch_on(snapshot(late(RANK), late("router")))
    assert trial.find_group_failure(s.groups["serve"], None, s).reason == "start-timeout"
    assert trial.find_component_failure(s.components["router"], s).reason == "start-timeout"
    assert trial.find_group_failure(s.groups["serve"], None, replace(s, now=49.0)) is None


@pytest.mark.parametrize(("create", "fails"), [(view, False), (failing, True)])
def test_a_new_revision_does_not_pass_while_its_restart_is_withheld(create, fails):
    s = switch_on(snapshot(create(RANK), group=serve(record(rollout=ON_TRIAL))))
    assert phase.build_report(s.groups["serve"], s).fails_probes is fails


@pytest.mark.parametrize(("direct", "target"), [({}, "router"), ({"ranks_fail": 1}, "dec")])
def test_the_escalation_only_names_its_step(direct, target):
    s = escalation.settle(escalation.fail_test(switch_on(escalation.create_service()), **direct))
    assert (s.escalation.steps, list(find_withheld_restarts(s))) == ((), [target])


@pytest.mark.parametrize("case", ["too many in a row", "attempt fails"])
def test_engines_that_do_not_recover_keep_running(case):
    s = switch_on(recovery.CASES[case][0])
    assert (recovery.decide(s), list(find_withheld_restarts(s))) == ("", ["serve"])


@pytest.mark.parametrize("case", ["exception", "all wait", "death", "death before 0.34"])
def test_recoveries_and_exits_are_handled_as_usual(case):
    s, expected = recovery.CASES[case]
    assert recovery.decide(switch_on(s)) == expected
