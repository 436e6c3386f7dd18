"""What real daemons and commands return is what the types describe."""

import pytest

from tests.interface.described_json import list_violations
from tests.interface.real_answers import Scenario
from yrnode.interface.outputs import COMMAND_OUTPUTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]
CHECKED_ELSEWHERE = {
    *("init", "deploy", "files", "demo --once"),
    *("requests", "requests --usage", "keys add", "keys revoke", "keys list", "backup", "restore"),
}
"""The tests of these commands compare their output with its schema."""


def test_every_answer_in_the_life_of_a_cluster_matches_its_schema():
    answers = Scenario().run().answers
    assert [error for subject, values in answers.items() for error in list_violations(subject, values)] == []

    # An event passes on the reason of its cause.
    assert {(event["type"], event["reason"]) for event in answers["events"]} >= {
        *(("group-restarting", reason) for reason in ("killed", "operator")),
        *(("starting", reason) for reason in ("start", "killed", "operator")),
        ("incident-opened", "killed"),
    }

    # The scenario has reached every command and the rare states.
    assert COMMAND_OUTPUTS.keys() - CHECKED_ELSEWHERE <= answers.keys()
    statuses = answers["status"]
    assert any(incident["advice"] for status in statuses for incident in status["incidents"])
    assert any(status["operator_requests"] for status in statuses)
    assert any(target["changes"] for status in statuses for target in status["config"]["targets"])
