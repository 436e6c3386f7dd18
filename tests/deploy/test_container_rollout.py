"""The order in which `ContainerRollout` acts on two simulated replicas, and where it stops."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from yrnode.deploy import replacement
from yrnode.deploy.plan.replacement_plan import NO_QUORUM, NO_ROUTER, NodeChange, RoleHealth, plan_rounds
from yrnode.deploy.plan.replacement_scope import ReplacementScope
from yrnode.model.cluster import REQUEST_MARK
from yrnode.model.errors import CommandFailed

HEALTHY = RoleHealth(
    groups={"blue": ["a"], "green": ["b"]},
    replica_sets=[["blue", "green"]],
    members=frozenset("abc"),
    routers=frozenset("ab"),
    ready_groups=frozenset(["blue", "green"]),
    ready_members=frozenset("abc"),
    ready_routers=frozenset("ab"),
)
FIRST_ROUND = ["drain a", "replace a", "start a", "keep a"]


class ReplacedHost:
    is_running = True
    is_interrupted = False

    def __init__(self, name, actions):
        self.name = name
        self.is_image_broken = False
        self._actions = actions
        self.container = Mock(keep_replaced=lambda: actions.append(f"keep {name}"))
        self.container.spec.image_id = "new"
        self.container.found.replaced.spec.image_id = "old"
        self.machine = Mock()
        self.machine.connection.renew_lease = self._renew_lease
        self.lost_after = None
        self.status = {"node": name, "operator_requests": {}, "components": {}, "groups": {}, "cluster_groups": {}}
        self.status["drain"] = None

    def _renew_lease(self):
        if self.lost_after in self._actions:
            raise CommandFailed("timeout; try: ssh")

    def read_status(self):
        return self.status

    wait_for_daemon = read_status

    def run_yrnode(self, verb, *_):
        self._actions.append(f"{verb} {self.name}")
        self.status["operator_requests"] = {} if verb == "start" else {self.name: {"command": {"note": REQUEST_MARK}}}

    def start_container(self):
        self._actions.append(f"replace {self.name}")
        if self.is_image_broken:
            raise CommandFailed("the container has exited")

    def return_to_old_container(self):
        self._actions.append(f"roll back {self.name}")


class SimulatedReplacement:
    """`lost`: the fields of the cluster's health that change after `lost_after` actions."""

    def __init__(self):
        self.actions = []
        self.hosts = {name: ReplacedHost(name, self.actions) for name in "ab"}
        self.lost = {}
        self.lost_after = 0
        self.traffic = Mock(check_groups=Mock(return_value=False))

    def read_health(self, *_):
        return replace(HEALTHY, **self.lost) if len(self.actions) >= self.lost_after else HEALTHY

    def run(self, joined=(), changes=()):
        rounds = plan_rounds(changes or list(map(NodeChange, self.hosts)), HEALTHY, joined)
        scope = ReplacementScope(rounds, ignored=dict.fromkeys(self.hosts, ()))
        replacement.ContainerRollout(scope, list(self.hosts.values()), print, self.traffic).run(timeout_s=0.0)


@pytest.fixture
def rollout(monkeypatch):
    simulated = SimulatedReplacement()
    monkeypatch.setattr(replacement, "DAEMON_TIMEOUT_S", 0.0)
    monkeypatch.setattr(replacement, "DeployedNode", ReplacedHost)
    monkeypatch.setattr(replacement.statuses, "build_health", simulated.read_health)
    return simulated


def test_one_replica_after_another(rollout):
    rollout.run()
    assert rollout.actions == [*FIRST_ROUND, "drain b", "replace b", "start b", "keep b"]


@pytest.mark.parametrize(
    ("lost", "actions", "outage"),
    [
        ({"ready_groups": frozenset(["blue"])}, [], "no replica serves in place of blue"),
        ({"ready_groups": frozenset(["green"])}, FIRST_ROUND, "no replica serves in place of green"),
        ({"ready_members": frozenset("ab")}, [], NO_QUORUM),
        ({"ready_members": frozenset("ab")}, ["drain a"], NO_QUORUM),
        ({"ready_routers": frozenset("a")}, [], NO_ROUTER),
    ],
)
def test_it_stops_before_an_unplanned_outage(rollout, lost, actions, outage):
    rollout.lost = lost
    rollout.lost_after = len(actions)
    with pytest.raises(CommandFailed, match=f"stopped before an outage that the plan did not mention: {outage}"):
        rollout.run()
    assert rollout.actions == actions


def test_a_broken_image_is_rolled_back_and_spares_the_other_replica(rollout):
    rollout.hosts["a"].is_image_broken = True
    with pytest.raises(CommandFailed, match="a: the container has exited"):
        rollout.run()
    assert rollout.actions == ["drain a", "replace a", "roll back a", "start a"]


def test_an_image_that_fails_the_traffic_check_is_rolled_back(rollout):
    rollout.traffic.check_groups.side_effect = CommandFailed("blue fails requests")
    with pytest.raises(CommandFailed, match="blue fails requests; a: rolled back to the old container"):
        rollout.run()
    assert rollout.actions == ["drain a", "replace a", "start a", "drain a", "roll back a", "start a"]


def test_only_replicas_in_old_containers_are_compared_with(rollout):
    rollout.run()
    watched = [call.args[0] for call in rollout.traffic.check_groups.call_args_list]
    found = [(group.name, group.old_replicas, group.is_earlier) for groups in watched for group in groups]
    assert found == [("blue", ("green",), False), ("green", (), False), ("blue", (), True)]


def test_an_operator_who_stops_at_a_warning_keeps_both_replicas_as_they_are(rollout):
    rollout.traffic.check_groups.return_value = True
    rollout.traffic.confirm_warning.side_effect = CommandFailed("deploy: cancelled")
    with pytest.raises(CommandFailed, match="cancelled"):
        rollout.run()
    assert rollout.actions == FIRST_ROUND


def test_the_stop_of_an_operator_stays(rollout):
    rollout.hosts["b"].status["operator_requests"] = {"b": {"command": {"note": "repair"}}}
    rollout.run()
    assert rollout.actions == [*FIRST_ROUND, "replace b", "keep b"]


@pytest.mark.parametrize(
    ("lost", "after", "is_broken", "actions"),
    [
        ("a", "drain a", False, ["drain a"]),
        ("a", "replace a", True, ["drain a", "replace a"]),
        ("b", "drain a", False, FIRST_ROUND),
    ],
)
def test_a_lost_lease_ends_the_run_without_a_rollback(rollout, lost, after, is_broken, actions):
    rollout.hosts[lost].lost_after = after
    rollout.hosts["a"].is_image_broken = is_broken
    with pytest.raises(CommandFailed, match=rf"^{lost}: the lease was lost \(timeout\)"):
        rollout.run()
    assert rollout.actions == actions


def test_an_interrupted_replica_that_serves_again_waits_for_the_other_one(rollout):
    rollout.hosts["a"].is_interrupted = True
    rollout.lost = {"ready_groups": frozenset(["blue"])}
    with pytest.raises(CommandFailed, match="no replica serves in place of blue"):
        rollout.run()
    assert rollout.actions == []


def test_a_host_that_an_interrupted_run_has_replaced_keeps_its_ranks(rollout):
    rollout.hosts["a"].is_interrupted = True
    rollout.run(changes=[NodeChange("a", has_begun=True, has_moves=False)])
    assert rollout.actions == ["keep a"]


def test_a_total_outage_changes_and_rolls_back_all_hosts_at_once(rollout):
    rollout.hosts["a"].is_image_broken = True
    with pytest.raises(CommandFailed, match="a: the container has exited"):
        rollout.run(joined=[("blue", "green")])
    verbs = [action.rpartition(" ")[0] for action in rollout.actions]
    assert verbs == ["drain", "drain", "replace", "replace", "roll back", "roll back", "start", "start"]
