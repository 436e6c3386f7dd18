"""What real daemons and commands return is what the types describe."""

import pytest

from tests.interface.described_json import list_violations
from tests.interface.real_answers import Scenario
from yrnode.interface.outputs import COMMAND_OUTPUTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def answers():
    return Scenario().run().answers


def test_every_answer_matches_its_schema(answers):
    assert [error for subject, values in answers.items() for error in list_violations(subject, values)] == []


def test_events_pass_on_the_reason_of_their_cause(answers):
    assert {(event["type"], event["reason"]) for event in answers["events"]} >= {
        *(("group-restarting", reason) for reason in ("killed", "operator")),
        *(("starting", reason) for reason in ("start", "killed", "operator")),
        ("incident-opened", "killed"),
    }


def test_the_scenario_has_reached_every_command_and_the_rare_states(answers):
    # tests/deploy, and three files in tests/node (requests, named keys, backup), compare these with their schemas.
    others = {"init", "deploy", "files", "requests", "keys add", "keys revoke", "keys list", "backup", "restore"}
    assert COMMAND_OUTPUTS.keys() - others <= answers.keys()
    statuses = answers["status"]
    assert any(incident["advice"] for status in statuses for incident in status["incidents"])
    assert any(status["operator_requests"] for status in statuses)
    assert any(target["changes"] for status in statuses for target in status["config"]["targets"])
