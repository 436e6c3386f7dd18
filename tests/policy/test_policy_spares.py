"""When a spare replaces a node, by a command or by itself. The simulation has the sequences."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.api.config_status import build_config_status
from yrnode.model.cluster import REQUEST_MARK, OperatorCommand, OperatorRequest
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.errors import RequestRejected
from yrnode.model.facts import Connection, ExpiredStop, NodeAbsence
from yrnode.model.incident import NodeTime
from yrnode.model.replacement import Machine, Replacement, Replacements, Shutdown
from yrnode.model.revision import RevisionCheck
from yrnode.node.operator.replace import ReplaceRequest, plan_replacement
from yrnode.policy.cluster import replacements
from yrnode.policy.components.etcd_nodes import has_current_nodes
from yrnode.policy.spares import automatic

SPARE = {"nodes.d": {"address": "10.0.0.4"}, "spares": {"nodes": ["d"], "after": "5m"}}
NOW = 10_000.0


class Spares(TwoRevisions):
    """On node a. Node d is a spare."""

    def __init__(self, both: Edits | None = None) -> None:
        super().__init__({}, SPARE | (both or {}))

    def register(self, name: str, **fields: Any) -> None:
        nodes = self.state.cluster.nodes
        self.store(nodes={**nodes, name: replace(nodes[name], **fields)})

    def report(self, name: str, **fields: Any) -> None:
        health = self.state.cluster.nodes[name].health
        self.register(name, health=replace(health, revisions=replace(health.revisions, **fields)))

    def store(self, **fields: Any) -> None:
        self.state.cluster = replace(self.state.cluster, **fields)

    def lose(self, name: str, connection: Connection = Connection.NO_ANSWER, **fields: Any) -> None:
        self.remove_node(name)
        absence = NodeAbsence(NOW - 100, connection=connection, **fields)
        self.state.absent_nodes = {**self.state.absent_nodes, name: absence}

    def request(self, target: str, **fields: Any) -> None:
        self.state.accept_request(target, OperatorRequest(1, **fields))

    def remember(self, requested_by: str) -> None:
        """A replacement of 10 minutes ago."""
        step = Replacement(1, "x", "y", 1, Machine("10.0.0.9"), NodeTime("a", NOW - 600), requested_by)
        self.store(replacements=Replacements((step,)))
        self.state.revisions = replace(self.state.revisions, replacements=Replacements((step,)))
        self.report("d", replacements=1)

    def vacate(self, group: str, node: str) -> None:
        record = replace(self.state.cluster.records[group].record, recovery=EngineRecovery(vacated_nodes=(node,)))
        self.state.cluster = self.state.cluster.with_record(group, record, 2)
        self.state.accept_record(group, record, NOW)

    def get_status(self) -> dict[str, Any]:
        return dict(build_config_status(self.create_snapshot(NOW)))


Change = Callable[[Spares], object]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda c: None, 200),
        (lambda c: c.lose("b", Connection.REFUSED), 200),
        (lambda c: c.lose("b", has_answered=True, unchanged_since=NOW - 10), 290),
        (lambda c: c.remember(""), 3000),
        (lambda c: c.remember("root on a"), 200),
        (lambda c: (c.lose("c"), c.request("c", should_run=False)), 200),
        (lambda c: c.lose("c"), "2 nodes are lost at the same time"),
        (lambda c: c.lose("b", Connection.ACCEPTED), "its components still accept connections"),
        (lambda c: c.lose("b", Connection.UNKNOWN), "its ports have not been probed yet"),
        (lambda c: c.request("b", should_run=False), "it was drained or stopped by an operator"),
        (lambda c: c.request("b", drain_s=5.0), "it was drained or stopped by an operator"),
        (lambda c: c.store(shutdowns={"b": Shutdown()}), "it was shut down gracefully"),
        (lambda c: c.request("blue", should_run=False), "blue is stopped"),
        (lambda c: c.request("all", paused=True), "all is paused"),
        (lambda c: c.request("blue", paused=True), "blue is paused"),
        (lambda c: c.request("green", paused=True), 200),
        (lambda c: c.vacate("blue", "b"), "blue serves without it, and would have to restart"),
        (lambda c: c.lose("d"), "no spare is available"),
        (lambda c: c.request("d", should_run=False), "no spare is available"),
        (lambda c: c.report("d", check=RevisionCheck(c.new, "no weights")), "no spare is available"),
        (lambda c: c.report("d", replacements=3), "no spare is available"),
    ],
)
def test_when_a_lost_node_is_replaced(change: Change, expected: int | str) -> None:
    c = Spares()
    c.lose("b")
    change(c)
    lost = c.get_status()["spares"]["lost"]["b"]
    assert (lost["obstacle"] or lost["due_in_s"]) == expected


@pytest.mark.parametrize(
    ("edits", "node", "expected"),
    [
        ({"spares": {"nodes": ["d"], "automatic": False}}, "b", "spares.automatic is false"),
        ({"network.timeout": "10m"}, "b", 500),
        ({"etcd.nodes": ["b"]}, "b", "it has the only etcd member; list three nodes in etcd.nodes first"),
    ],
)
def test_settings_of_the_file(edits: Edits, node: str, expected: int | str) -> None:
    c = Spares(edits)
    c.lose(node)
    lost = c.get_status()["spares"]["lost"][node]
    assert (lost["obstacle"] or lost["due_in_s"]) == expected


@pytest.mark.parametrize("shutdowns", [{}, {"b": Shutdown()}])
def test_a_node_that_dies_during_a_deployment_is_replaced_after_the_lease(shutdowns: dict[str, Shutdown]) -> None:
    c = Spares()
    c.lose("b")
    c.store(shutdowns=shutdowns)
    c.request("b", should_run=False, command=OperatorCommand("drain", REQUEST_MARK, 1))
    during = c.get_status()["spares"]["lost"]["b"]["obstacle"]
    c.state.expired_stops = {"b": ExpiredStop(c.state.deploy_stops["b"], NOW - 60)}
    assert not c.get_status()["spares"]["lost"]["b"]["obstacle"]
    assert during == "yrnode deploy is replacing its container"


def test_no_spare_is_chosen_for_a_replica_with_another_image() -> None:
    c = Spares({"deploy.image": "old"})
    for node, image in {"a": "new", "b": "new", "c": "old", "d": "old"}.items():
        c.report(node, image=image)
    c.lose("b")
    assert c.get_status()["spares"]["lost"]["b"]["obstacle"] == "d has a different image than a; run yrnode deploy"
    with pytest.raises(RequestRejected, match="d has a different image than a"):
        plan_replacement(ReplaceRequest("b"), c.create_snapshot(NOW))
    assert plan_replacement(ReplaceRequest("b", "d"), c.create_snapshot(NOW))["new"] == "d"
    c.lose("c")
    assert {plan.old: plan.new for plan in automatic.plan_replacements(c.create_snapshot(NOW))} == {"b": "", "c": "d"}


def test_only_the_spare_writes_the_replacement_and_only_with_a_quorum() -> None:
    c = Spares()
    c.lose("b")
    due = c.create_snapshot(NOW + 200)
    action = automatic.decide_action(replace(due, node_name="d"))
    assert [(step.old, step.new, step.revision) for step in action.replacements.history] == [("b", "d", 2)]
    assert automatic.decide_action(due) is None
    assert automatic.decide_action(replace(due, node_name="d", now=NOW + 199)) is None
    assert automatic.decide_action(replace(due, node_name="d", cluster_synced=False)) is None
    unchecked = replace(due.revisions, check=RevisionCheck())
    assert automatic.decide_action(replace(due, node_name="d", revisions=unchecked)) is None


def test_the_status_has_the_command_only_if_it_would_be_accepted() -> None:
    c = Spares()
    c.lose("b")
    (notice,) = (n for n in c.get_status()["notices"] if n["nodes"] == ["b"])
    assert notice["text"].startswith("d replaces b automatically in 3 min 20 s")
    assert notice["commands"] == ["yrnode replace b d"]
    c.request("all", paused=True)
    (notice,) = (n for n in c.get_status()["notices"] if n["nodes"] == ["b"])
    assert (notice["details"], notice["commands"]) == (["all is paused"], [])


@pytest.mark.parametrize("connection", list(Connection))
def test_a_replacement_is_suggested_only_after_a_failed_probe(connection: Connection) -> None:
    c = Spares()
    c.lose("b")
    snapshot = c.create_snapshot(NOW)
    snapshot = replace(snapshot, absent_nodes={"b": replace(snapshot.absent_nodes["b"], connection=connection)})
    (plan,) = automatic.plan_replacements(snapshot)
    assert automatic.can_replace_now(plan, snapshot) is (connection in (Connection.NO_ANSWER, Connection.REFUSED))


def test_a_running_node_is_drained_and_its_replica_serves() -> None:
    plan = plan_replacement(ReplaceRequest("b"), Spares().create_snapshot(NOW))
    assert (plan["new"], plan["interrupted"], plan["needs_drain"], plan["has_outage"]) == ("d", ["blue"], True, False)


def test_force_overrides_the_check_of_a_spare() -> None:
    c = Spares()
    c.report("d", check=RevisionCheck(c.new, "no weights"))
    with pytest.raises(RequestRejected, match="d cannot be used: it rejects revision 2: no weights"):
        plan_replacement(ReplaceRequest("b", "d"), c.create_snapshot(NOW))
    assert plan_replacement(ReplaceRequest("b", force=True), c.create_snapshot(NOW))["new"] == "d"


def test_a_running_member_is_not_taken_from_a_bare_quorum() -> None:
    c = Spares({"etcd.nodes": ["a", "b", "c"]})
    with pytest.raises(RequestRejected, match="no quorum without its member"):
        plan_replacement(ReplaceRequest("b"), c.create_snapshot(NOW))


def test_a_node_that_lacks_a_replacement_changes_no_member_of_etcd() -> None:
    c = Spares()
    assert has_current_nodes(c.create_snapshot())
    c.store(replacements=Replacements((Replacement(1, "a", "d", 2, Machine("10.0.0.4"), NodeTime()),)))
    assert not has_current_nodes(c.create_snapshot())


def test_a_single_node_takes_no_replacement_from_etcd() -> None:
    alone = {"nodes.b": None, "nodes.c": None, "groups.blue.ranks": {"a": 1}, "groups.green": None, "router": None}
    c = TwoRevisions({}, alone)
    step = Replacement(1, "a", "x", 2, Machine("10.0.0.9"), NodeTime())
    c.state.cluster = replace(c.state.cluster, replacements=Replacements((step,)))
    assert replacements.choose_replacements(c.create_snapshot()) == Replacements()
