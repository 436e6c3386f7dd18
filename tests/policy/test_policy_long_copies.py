"""A long load or save on one node explains why the ranks of its group wait on the others."""

import pytest

from tests.policy.snapshots import RANKS, record, serve, snapshot, view
from yrnode.model.check_result import CheckHistory, ok
from yrnode.model.group import Phase, PhaseReport
from yrnode.policy.components import phase


@pytest.mark.parametrize(
    ("nodes", "flags", "is_reported"),
    [(("n0", "n1"), {"holds_up_group": 1}, True), (("n0", "n1"), {}, False), (("n0",), {"holds_up_group": 1}, False)],
)
def test_a_node_publishes_it_only_if_the_group_has_other_nodes(nodes, flags, is_reported):
    copying = view(RANKS[0], checks={"progress": CheckHistory(ok("", **flags))})
    s = snapshot(copying, view(RANKS[1]), group=serve(record(nodes=nodes)))
    report = phase.build_report(s.groups["serve"], s)
    assert (report.phase, report.holds_up_group) == (Phase.READY, is_reported)


@pytest.mark.parametrize(
    ("node", "generation", "is_synced", "counts"),
    [("n1", 1, True, True), ("n0", 1, True, False), ("n1", 0, True, False), ("n1", 1, False, False)],
)
def test_only_the_current_report_of_another_node_counts(node, generation, is_synced, counts):
    s = snapshot(group=serve(record(nodes=("n0", "n1"))))
    cluster = s.cluster.with_phase_report("serve", node, PhaseReport(generation, Phase.READY, holds_up_group=True))
    assert phase.is_held_up_by_other_node(s.groups["serve"], cluster, is_synced, "n0") is counts
