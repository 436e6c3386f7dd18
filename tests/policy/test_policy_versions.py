"""When a cluster has reached a version, what waits for that, and how the status shows it."""

from dataclasses import replace

import pytest

from tests.policy.snapshots import ME, record, serve, snapshot
from yrnode.model.cluster import ClusterOperation, NodeRegistration
from yrnode.model.layout import GroupLayout
from yrnode.model.rendered import RevisionView
from yrnode.model.versions import ClusterVersion, is_before
from yrnode.policy.cluster.versions import decide_version_action

OLD, NEW, NEXT = "0.1.0", "0.2.0", "0.10.0"
NODES = (ME, "n8", "n9")
ACCEPT, PUBLISH = ClusterOperation.ACCEPT_VERSION, ClusterOperation.PUBLISH_VERSION


def create(*versions, own=OLD, stored=None, started_as="", **fields):
    """`versions`: of the three nodes, None for an absent one."""
    layouts = {"serve": GroupLayout(NODES), "apart": GroupLayout((ME,))}
    fields = {"revisions": RevisionView(is_provisional=False), "group_layouts": layouts, **fields}
    s = snapshot(group=serve(record(started_as=started_as)), cluster_nodes=NODES, **fields)
    nodes = {name: NodeRegistration(name, version=v) for name, v in zip(NODES, versions, strict=True) if v}
    cluster = replace(s.cluster, nodes=nodes, version=stored and ClusterVersion(stored))
    return replace(s, cluster=cluster, cluster_version=ClusterVersion(own))


DECISIONS = {
    "the last node arrives": (create(NEW, NEW, NEW), (PUBLISH, NEW)),
    "the lowest version counts": (create(NEXT, NEW, NEXT), (PUBLISH, NEW)),
    "the next upgrade": (create(NEXT, NEXT, NEXT, own=NEW, stored=NEW), (PUBLISH, NEXT)),
    "one node is old": (create(NEW, OLD, NEW), None),
    "one node is absent": (create(NEW, None, NEW), None),
    "another node writes": (create(NEW, NEW, NEW, node_name="n8"), None),
    "only the node's own file is known": (create(NEW, NEW, NEW, revisions=RevisionView(is_provisional=True)), None),
    "etcd is not read": (create(NEW, NEW, NEW, cluster_synced=False), None),
    "another node has written": (create(NEW, None, NEW, stored=NEW), (ACCEPT, NEW)),
    "nothing is new": (create(NEW, NEW, NEW, own=NEW, stored=NEW), None),
    "a node goes back too late": (create(NEW, OLD, NEW, own=NEW, stored=NEW), None),
    "etcd has lost it": (create(NEW, None, None, own=NEW), (PUBLISH, NEW)),
}


@pytest.mark.parametrize(("s", "expected"), DECISIONS.values(), ids=DECISIONS)
def test_decision(s, expected):
    action = decide_version_action(s)
    assert (action and (action.operation, action.version.version)) == expected


@pytest.mark.parametrize(("earlier", "later"), [(NEW, NEXT), ("", NEW), ("x", "1.0.0rc1"), ("0.2.0.dev1", "0.2.1")])
def test_versions_are_compared_by_their_numbers(earlier, later):
    assert is_before(earlier, later)
    assert not is_before(later, earlier)
