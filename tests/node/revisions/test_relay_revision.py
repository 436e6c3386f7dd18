"""The relay is part of its router's revision."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import RolloutState


@pytest.mark.parametrize(("relay", "saved"), [(ComponentState.STARTING, {}), (ComponentState.READY, {"router": 2})])
def test_a_revision_has_served_once_its_relay_is_ready_too(relay, saved):
    node = TwoRevisions({"router.relay": True})
    rollouts = {**node.state.revisions.rollouts, "router": RolloutState(node.new, good=node.old)}
    node.state.revisions = replace(node.state.revisions, rollouts=rollouts)
    node.run({})
    node.change("relay", state=relay)
    assert node.decide_revisions() == saved
