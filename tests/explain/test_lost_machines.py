"""When the loss of a machine is an incident, what it includes, and when it ends."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, NODES, change_cluster, cluster, fault, get_status, lose, starting
from tests.policy.snapshots import record
from yrnode.explain.incidents import lost_machines
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.status.requests_in_flight import count_lost_requests
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration, OperatorRequest
from yrnode.model.facts import Connection
from yrnode.model.group import GroupState
from yrnode.model.incident import Affected
from yrnode.model.layout import RouterLayout

SEEN = dict.fromkeys(NODES, NodeRegistration("i"))
LOST = lose(cluster(), "n2", unchanged_since=94.0)
WITHOUT_ETCD = cluster(**NO_ETCD, synced_at=88.0, etcd_search=replace(LOST.etcd_search, lost_members=("n2",)))


def find_losses(s, seen=SEEN):
    return {loss.incident.lost_node: loss for loss in lost_machines.find_new_losses(seen, [], s)}


@pytest.mark.parametrize("s", [LOST, lose(cluster(), "n2", Connection.REFUSED), WITHOUT_ETCD])
def test_it_begins_at_the_last_sign_of_life(s):
    s = replace(s, requests_in_flight=((85.0, {"serve": 4}), (87.0, {"serve": 7}), (89.0, {"serve": 0})))
    status = get_status(replace(s, lost_machines=find_losses(s)))
    (incident,) = status["incidents"]
    assert [incident[key] for key in ("name", "duration_s", "requests_in_flight")] == ["n2/lost-9", 12, 7]
    assert (status["service"]["since"], incident["advice"]["action_needed"]) == (incident["began_at"], True)


NO_LOSS = {
    "only its daemon is gone": lose(cluster(), "n2", Connection.ACCEPTED),
    "its daemon restarts while its rank loads": lose(cluster(starting(fault("n2", 80.0))), "n2", Connection.REFUSED),
    "not probed yet": lose(cluster(), "n2", Connection.UNKNOWN),
    "drained": replace(LOST, operator_requests={"n2": OperatorRequest(1, should_run=False)}),
    "its group is stopped": replace(LOST, operator_requests={"serve": OperatorRequest(1, should_run=False)}),
    "shut down": lose(cluster(record(GroupState.STOPPING, 2, cause=Cause(Reason.SHUTDOWN, ""))), "n2"),
    "left to the witness": replace(LOST, node_name="n1"),
    "one of two nodes is cut off": replace(WITHOUT_ETCD, cluster_nodes=("n0", "n2")),
}


@pytest.mark.parametrize("s", NO_LOSS.values(), ids=NO_LOSS)
def test_what_is_no_loss(s):
    assert find_losses(s) == {}


def test_a_node_that_was_never_there_is_first_taken_for_late():
    assert find_losses(LOST, {}) == {}
    assert list(find_losses(replace(LOST, now=300.0), {})) == ["n2"]


def test_another_node_opens_it_if_the_witness_does_not():
    assert list(find_losses(replace(LOST, node_name="n1", now=110.0))) == ["n2"]


RESTARTING = cluster(starting(fault("n2", 99.0, Reason.NODE_LOST, component="")))


def test_the_restart_after_its_return_is_a_part_of_it():
    status = get_status(replace(RESTARTING, lost_machines=find_losses(LOST)))
    (incident,) = status["incidents"]
    assert [incident[key] for key in ("duration_s", "includes", "last_attempt")] == [12, ["serve/2"], None]
    assert status["service"]["headline"].startswith("NOT SERVING for 12 s")


@pytest.mark.parametrize(
    ("s", "is_over"),
    [
        (LOST, False),
        (RESTARTING, False),
        (WITHOUT_ETCD, False),
        (cluster(etcd_status_since=99.0), False),
        (cluster(), True),
        (lose(cluster(), "n2", Connection.ACCEPTED), True),
        (lose(cluster(record(GroupState.STOPPING, 2)), "n2", Connection.ACCEPTED), False),
        (NO_LOSS["its group is stopped"], True),
        (change_cluster(replace(LOST, groups={}, group_layouts={}), records={}), True),
    ],
)
def test_it_ends_when_its_roles_serve(s, is_over):
    s = replace(s, lost_machines=find_losses(LOST))
    overview = build_overview(s)
    assert (not lost_machines.list_missing_roles("n2", overview.groups, overview.routers, s)) == is_over


@pytest.mark.parametrize(
    ("roles", "holds_address", "count"),
    [
        ([Affected("blue")], False, 3),
        ([Affected("blue"), Affected("router", "n1")], False, 3),
        ([Affected("blue"), Affected("router", "n1")], True, 8),
        ([Affected("etcd", "n1")], False, 0),
        ([Affected("unread")], False, None),
    ],
)
def test_the_router_with_the_address_has_the_requests_of_all_groups(roles, holds_address, count):
    layout = RouterLayout(NODES, ("blue", "green"), address="10.0.0.9")
    s = cluster(router_layout=layout, requests_in_flight=((80.0, {"blue": 3, "green": 5}),))
    assert count_lost_requests(roles, 90.0, s, holds_address) == count


@pytest.mark.parametrize(("read_at", "count"), [(80.0, 3), (60.0, None)])
def test_a_group_that_the_last_sample_lacks_has_its_recent_count(read_at, count):
    s = cluster(requests_in_flight=((read_at, {"blue": 3}), (89.0, {}), (91.0, {"blue": 0})))
    assert count_lost_requests([Affected("blue")], 90.0, s) == count
