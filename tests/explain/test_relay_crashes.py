"""The death of a relay's process is one incident, unless a fault of the whole relay has its own."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import get_status
from tests.policy.test_policy_escalation import create_service
from yrnode.explain.incidents.open_incidents import update_component_incidents
from yrnode.model.cause import Cause, Reason
from yrnode.model.incident import FaultReport, NodeTime
from yrnode.model.relay_losses import RelayCrash

KILLED = FaultReport(Cause(Reason.KILLED, "was killed"), NodeTime("a", 1000.0))


def observe_crashes(*crashes, fault=None):
    service = create_service()
    router = service.components["router"]
    router = replace(router, spec=replace(router.spec, is_relay=True), instance="new", last_fault=fault)
    service = replace(service, components={"router": router}, relay_crashes=crashes)
    return replace(service, component_incidents=update_component_incidents(service, 1))


@pytest.mark.parametrize(
    ("crashes", "fault", "lost"),
    [
        ([RelayCrash("new", 95.0, 1000.0, 3), RelayCrash("new", 99.0, 1004.0, 4)], None, [7]),
        ([RelayCrash("new", 80.0, 1000.0, 3)], None, []),
        ([RelayCrash("old", 99.0, 1000.0, 3)], KILLED, []),
        ([RelayCrash("new", 99.0, 1005.0, 3)], KILLED, [3]),
        ([RelayCrash("old", 99.0, 2000.0, 0)], KILLED, [0]),
    ],
    ids=["a series", "over", "with the whole relay", "after its restart", "of a leaving relay"],
)
def test_crashes_are_an_incident(crashes, fault, lost):
    incidents = observe_crashes(*crashes, fault=fault).component_incidents
    assert [incident.in_flight for incident in incidents.values()] == lost


def test_the_incident_has_advice_and_leaves_the_headline():
    status = get_status(observe_crashes(RelayCrash("new", 99.0, 1000.0, 3)))
    [incident] = status["incidents"]
    assert (incident["advice"]["kind"], incident["advice"]["action_needed"]) == ("relay-crashed", False)
    assert status["service"] == get_status(observe_crashes())["service"]
