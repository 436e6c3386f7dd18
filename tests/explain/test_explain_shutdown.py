"""An orderly shutdown is a planned stop from its first moment, on every node."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.model.cause import Reason
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.revision import RolloutState
from yrnode.node.state import SHUTDOWN_CAUSE
from yrnode.policy.published_health import build_health


def describe_planned_outage(two):
    snapshot = two.create_snapshot()
    found = observe_serving(build_overview(snapshot), snapshot)
    assert (found.level.value, found.is_planned) == ("not-serving", True)
    return found.cause.text


def publish_health(two, node, **fields):
    nodes = two.state.cluster.nodes
    changed = replace(nodes[node], health=replace(nodes[node].health, **fields))
    two.state.cluster = replace(two.state.cluster, nodes={**nodes, node: changed})


@pytest.mark.parametrize("last_start", [Reason.START, Reason.OPERATOR, Reason.KILLED])
def test_before_the_record_is_written(last_start):
    two = TwoRevisions({}, {"router": None})
    two.run({"blue": RolloutState(two.old, good=two.old)}, reason=last_start)
    two.state.begin_shutdown({})
    assert describe_planned_outage(two) == "blue is stopped (yrnode was shut down on a)"
    assert build_health(two.create_snapshot()).shutting_down


@pytest.mark.parametrize(
    ("report", "shutting_down", "text"),
    [
        (PhaseReport(1, Phase.READY), False, "green is stopped (yrnode was shut down on c)"),
        (PhaseReport(2, Phase.STOPPING), True, "green is stopped (yrnode was shut down on c)"),
        (PhaseReport(2, Phase.STOPPING), False, "green is starting"),
    ],
    ids=["at first", "while its ranks stop", "after its return"],
)
def test_on_another_node(report, shutting_down, text):
    two = TwoRevisions({}, {"router": None})
    cluster = two.state.cluster
    record = cluster.records["green"].record.begin_next_generation(GroupState.STOPPING, SHUTDOWN_CAUSE)
    cluster = cluster.with_record("green", replace(record, written_by="c"), 2)
    two.state.cluster = cluster.with_phase_report("green", "c", report)
    publish_health(two, "c", shutting_down=shutting_down)
    assert describe_planned_outage(two) == text


def test_of_a_router():
    two = TwoRevisions({}, {"router.node": "c"})
    publish_health(two, "c", shutting_down=True, routed_groups=())
    assert describe_planned_outage(two) == "router is stopped (yrnode was shut down on c)"
