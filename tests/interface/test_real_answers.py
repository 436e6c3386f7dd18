"""What real daemons and commands return is what the types describe, and what the guard takes for the surface."""

import pytest

from tests.interface.described_json import add_old_keys, list_violations
from tests.interface.present_surface import describe_present
from tests.interface.real_answers import Scenario
from tests.interface.record_surface import describe_scenario
from tests.interface.surface_lines import describe_json, list_missing
from tests.support.node import BIN
from yrnode.interface.outputs import COMMAND_OUTPUTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def present():
    return describe_present()


@pytest.fixture(scope="module")
def scenario(present):
    return Scenario(BIN, present).run()


def test_every_answer_matches_its_schema(scenario):
    errors = set()
    for subject, answers in scenario.answers.items():
        errors |= list_violations(subject.replace("drill-store", "drill-etcd"), (value for _, value in answers))
    assert not errors


def test_no_answer_has_a_key_that_is_not_described(scenario, present):
    # The worker's check `key` is marked as a deprecated copy.
    lines = {line for line in describe_scenario(scenario) if not line.endswith(".checks.*.deprecated boolean")}
    assert list_missing(lines, present) == []


def test_events_have_the_reasons_that_the_guard_reads_from_the_source(scenario, present):
    emitted = {(event["type"], event["reason"]) for _, event in scenario.answers["events"]}
    for kind, reason in emitted:
        is_passed_on = {f"event type={kind} reason=*", f"cause {reason}"} <= present
        assert is_passed_on or f"event type={kind} reason={reason}" in present
    # The source does not show which causes these types pass on.
    assert emitted >= {
        *(("group-restarting", reason) for reason in ("killed", "operator")),
        *(("starting", reason) for reason in ("start", "killed", "operator")),
        ("incident-opened", "killed"),
    }


def test_the_answers_have_their_deprecated_keys(scenario):
    missing = set()
    for subject, answers in scenario.answers.items():
        for _, value in answers:
            missing |= describe_json(subject, add_old_keys(subject, value)) - describe_json(subject, value)
    assert not missing


def test_the_scenario_has_reached_every_command_and_the_rare_states(scenario):
    # tests/deploy and tests/node/test_request_lookup.py compare these with their schemas.
    assert COMMAND_OUTPUTS.keys() - {"init", "deploy", "files", "requests"} <= scenario.answers.keys()
    lines = describe_scenario(scenario)
    for path in (".incidents[].advice object", ".operator_requests.* object", ".config.targets[].changes[] object"):
        assert f"json status {path}" in lines
