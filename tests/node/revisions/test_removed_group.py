"""A restored etcd shows a group as running that was stopped and removed before this daemon started."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.model.action import WriteRecords
from yrnode.model.cluster import OperatorRequest
from yrnode.model.group import GroupOperation, GroupState
from yrnode.node.persisted_state import PersistedState
from yrnode.node.revisions.installation import follow_revisions
from yrnode.policy.group.decision import decide_action


@pytest.mark.parametrize(("edits", "restores"), [({"groups.blue": None}, True), ({}, False)])
def test_a_node_restores_the_stop_of_a_removed_group_from_its_disk(tmp_path, edits, restores):
    two = TwoRevisions(edits, {"router": None})
    state = two.state
    group = state.groups["blue"]
    stopped = group.record.begin_next_generation(GroupState.STOPPING, group.record.cause)
    PersistedState(tmp_path).save_group(replace(group, record=stopped, clean_generation=1)).result()
    former = PersistedState(tmp_path).load_former_groups(["cache"])
    state.components, state.groups = {}, {}
    state.revisions = replace(state.revisions, installed={}, former_groups=former)
    state.accept_request("blue", OperatorRequest(1, should_run=False))
    # The group stays until etcd has its record.
    for _ in range(2):
        follow_revisions(state, 0.0)
    action = decide_action(state.groups["blue"], two.create_snapshot())
    assert (isinstance(action, WriteRecords) and action.operation is GroupOperation.RESTORE_RECORD) is restores
