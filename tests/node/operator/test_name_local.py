"""If a node or a group is named `local`, commands mean it, and not every component of this node."""

import pytest

from tests.node.operator.test_operator_requests import CLUSTER_FILE, RequestedNode
from yrnode.model.errors import UsageError


async def test_a_node_may_be_named_local(tmp_path):
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("n1", "local"))
    await lab.request("stop", "local")
    assert {target: r.should_run for target, r in lab.node_state.operator_requests.items()} == {"local": False}
    assert lab.node_state.components["etcd"].should_run
    with pytest.raises(UsageError, match="not possible for a whole node; restart all"):
        await lab.request("restart", "local")


async def test_a_group_may_be_named_local(tmp_path):
    lab = RequestedNode(tmp_path, CLUSTER_FILE.replace("serve", "local"))
    await lab.request("stop", "local")
    assert {target: r.should_run for target, r in lab.node_state.operator_requests.items()} == {"local": False}
    assert lab.node_state.components["etcd"].should_run
