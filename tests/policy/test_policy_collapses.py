"""Which collapsed groups leave the router and restart, when each group has its own node and its own probes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, PASSED, record
from tests.policy.test_policy_wrong_answers import COLLAPSE, ON_TRIAL, ONE_KIND, create_rank
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import ClusterState, NodeRegistration, StoredRecord
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupState
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.model.revision import RolloutState
from yrnode.model.routing import Backend, Role
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import component, phase
from yrnode.policy.group import serving
from yrnode.policy.ranks import cache_epochs, collapses
from yrnode.policy.revisions.changed_checks import get_limits
from yrnode.policy.revisions.withdrawal import list_substitutes
from yrnode.policy.routing import backends

ROUTER_NODE = "entry"
EXCHANGES = 4
"""A fault, the reports that follow from it and the verdict each need one exchange through etcd."""


class Replicas:
    """Groups of one rank, each on a node of its name. A group is a replica of those with the same first letter.

    The groups `d…` decode for the groups `p…`. `restarts` has the groups in the order of their restarts.
    `models`: the name under which each group caches its blocks, or None if it has no external cache.
    """

    def __init__(self, names: str, *, only_exits: bool = False) -> None:
        self.names = tuple(names.split())
        self.now = 1000.0
        self.models: dict[str, str | None] = dict.fromkeys(self.names, "m")
        self.restarts: list[str] = []
        self.routed: frozenset[str] = frozenset()
        self.settings = RestartSettings(only_exits=only_exits)
        self.records = {name: record(nodes=(name,)) for name in self.names}
        self.ranks = {name: self._create_rank(name) for name in self.names}
        self.known = {node: {} for node in (*self.names, ROUTER_NODE)}
        self.ready_since = dict.fromkeys(self.names, 0.0)
        self.cluster = ClusterState(9, "uuid")
        self.exchange()

    def run(self, steps: str) -> Replicas:
        """Take steps such as `collapse a1; pass a2; wait 10`."""
        for verb, argument in (step.split() for step in steps.split(";") if step):
            getattr(self, f"_{verb}")(argument)
            self.exchange()
        return self

    def _collapse(self, name: str) -> None:
        self._complete_round(name, COLLAPSE)

    def _pass(self, name: str) -> None:
        self._complete_round(name, PASSED)

    def _stumble(self, name: str) -> None:
        self._complete_round(name, ONE_KIND)

    def _wait(self, seconds: str) -> None:
        self.now += float(seconds)

    def _start(self, name: str) -> None:
        """Make the group ready, without a result of its probes."""
        self.records[name] = replace(self.records[name], state=GroupState.RUNNING, collapsed_node="")
        self.ranks[name] = replace(self._create_rank(name), ready_at=self.now)
        self._reset_probes(name)

    def _forget(self, name: str) -> None:
        """Give the group's node a new daemon."""
        self.known[name] = {}
        self._reset_probes(name)

    def _pause(self, name: str) -> None:
        """Discard the results, as the daemon does after a pause."""
        rank = self.ranks[name]
        history = CheckHistory(passed=rank.checks["answers"].passed)
        self.ranks[name] = replace(rank, checks={**rank.checks, "answers": history})

    def _reset_probes(self, name: str) -> None:
        rank = self.ranks[name]
        self.ranks[name] = replace(
            rank, state=ComponentState.READY, checks={**rank.checks, "answers": CheckHistory()}
        )
        self.ready_since[name] = self.now

    def _upgrade(self, name: str) -> None:
        """Keep the limits of a yrnode whose check only reported."""
        spec = self.ranks[name].spec
        *others, check = spec.checks
        postponed = replace(check, triggers_restart=False, postponed=get_limits(check))
        self.ranks[name] = replace(self.ranks[name], spec=replace(spec, checks=(*others, postponed)))

    def _stop(self, name: str, cause: Cause | None = None) -> None:
        cause = cause or Cause(Reason.OPERATOR, "restarts")
        self.records[name] = self.records[name].begin_next_generation(GroupState.STOPPING, cause)
        self.ranks[name] = replace(self.ranks[name], state=ComponentState.STOPPED)

    def _crash(self, name: str) -> None:
        self._stop(name, DEATH)

    def _update(self, name: str) -> None:
        self._stop(name, Cause(Reason.COUPLED, "restarts with another group"))
        self.records[name] = replace(self.records[name], rollout=ON_TRIAL)

    def _add(self, name: str) -> None:
        self.records[name] = record(GroupState.STOPPING, nodes=(name,), rollout=RolloutState("2-bbbbbbbb"))
        self.ranks[name] = replace(self.ranks[name], state=ComponentState.STOPPED)

    def _remove(self, name: str) -> None:
        """Remove the group from the cluster file. etcd keeps its record."""
        self.names = tuple(other for other in self.names if other != name)

    def _lose(self, name: str) -> None:
        """Let etcd lose the record of a removed group."""
        del self.records[name]

    def _create_rank(self, name: str):
        rank = create_rank(PASSED, acts=True, generation=self.records[name].generation)
        return replace(rank, spec=replace(rank.spec, name=f"rank/{name}/0", group=name))

    def _complete_round(self, name: str, history: CheckHistory) -> None:
        rank = self.ranks[name]
        request = collapses.find_probe_request(name, self.take_snapshot(name))
        result = history.last_result
        result = replace(result, measurements={**result.measurements, "requested_at": request})
        has_passed = rank.checks["answers"].passed or not history.failing
        history = replace(history, last_result=result, passed=has_passed, failing_since=self.now)
        self.ranks[name] = replace(rank, checks={**rank.checks, "answers": history})

    def take_snapshot(self, node: str) -> Snapshot:
        pools = {tuple(other for other in self.names if other[0] == name[0]) for name in self.names}
        prefill = tuple(name for name in self.names if name[0] == "p")
        decode = tuple(name for name in self.names if name[0] == "d")
        peers = {"p": decode, "d": prefill}
        layouts = {
            name: GroupLayout(
                (name,),
                peers=peers.get(name[0], ()),
                prefill_groups=prefill * (name in decode),
                key_name=self.models[name] or "",
                block_format={"model": "m"} if self.models[name] else {},
            )
            for name in self.names
        }
        components, groups = {}, {}
        if rank := self.ranks.get(node):
            components[rank.name] = rank
            groups[node] = GroupView(
                node, self.records[node], (rank.name,), nodes=(node,), ready_since=self.ready_since[node]
            )
        return Snapshot(
            self.now,
            0.0,
            components,
            groups,
            node_name=node,
            cluster=self.cluster,
            cluster_synced=True,
            settings=self.settings,
            group_layouts=layouts,
            router_layout=RouterLayout((ROUTER_NODE,), self.names, tuple(p for p in pools if len(p) > 1), decode),
            collapses=self.known[node],
            known_backends=self.routed,
        )

    def exchange(self) -> None:
        servers = [Backend(f"rank/{name}/0", name, name, Role.REGULAR, name, (name,)) for name in self.names]
        for _ in range(EXCHANGES):
            self.now += 0.001
            for name in self.names:
                self._reconcile(name)
            states = {name: self.take_snapshot(name) for name in self.names}
            self.cluster = ClusterState(
                9,
                "uuid",
                {name: StoredRecord(found, 7) for name, found in self.records.items()},
                {name: {name: phase.build_report(state.groups[name], state)} for name, state in states.items()},
                nodes={name: NodeRegistration(name, health=build_health(state)) for name, state in states.items()},
            )
            router = self.take_snapshot(ROUTER_NODE)
            self.known[ROUTER_NODE] = collapses.update_collapses(router)
            self.routed = backends.update_known_backends(self.routed, backends.evaluate_backends(servers, router))

    def _reconcile(self, name: str) -> None:
        state = self.take_snapshot(name)
        self.known[name] = collapses.update_collapses(state)
        self.records[name] = cache_epochs.update_record(name, self.records[name], state)
        rank = self.ranks[name]
        if rank.state is ComponentState.STOPPED:
            return
        if cause := serving.find_failure(state.groups[name], state):
            self.restarts.append(name)
            self._stop(name, cause)
            return
        problem = component.find_health_problem(rank, state)
        self.ranks[name] = replace(
            rank, state=ComponentState.UNHEALTHY if problem else ComponentState.READY, cause=problem
        )

    def assert_state(self, routed: str, restarts: str) -> None:
        assert (self.routed, self.restarts) == (set(routed.split()), restarts.split())


RESTARTED = "collapse a1; pass a2; start a1"
STILL_COLLAPSED = f"{RESTARTED}; collapse a1"
TOGETHER = "collapse a1; collapse a2"


@pytest.mark.parametrize(
    ("steps", "routed", "restarts"),
    [
        pytest.param("stumble a1; pass a2; wait 999", "a1 a2", "", id="one broken kind is no collapse"),
        pytest.param("collapse a1; pass a2", "a2", "a1", id="it leaves and restarts when its replica has passed"),
        pytest.param("pass a2; collapse a1", "a1 a2", "", id="earlier probes of the replica do not count"),
        pytest.param("collapse a1; wait 10", "a2", "", id="a slow replica delays only the restart"),
        pytest.param("collapse a1; wait 180", "a2", "a1", id="but not for ever"),
        pytest.param(RESTARTED, "a2", "a1", id="it returns only after its probes"),
        pytest.param(f"{RESTARTED}; pass a1", "a1 a2", "a1", id="the restart has helped"),
        pytest.param(f"{STILL_COLLAPSED}; wait 9999", "a2", "a1", id="it has not"),
        pytest.param(f"{STILL_COLLAPSED}; wait 9999; forget a1", "a2", "a1", id="a new daemon keeps it out"),
        pytest.param(f"{STILL_COLLAPSED}; wait 9999; forget a1; collapse a1; pass a2", "a2", "a1", id="and running"),
        pytest.param(f"{STILL_COLLAPSED}; crash a1; start a1", "a2", "a1", id="so does a start after a crash"),
        pytest.param(f"{STILL_COLLAPSED}; stop a2", "a1", "a1", id="it returns if no other one serves"),
        pytest.param(f"{RESTARTED}; pass a1; wait 99; collapse a1; pass a2", "a2", "a1", id="again soon"),
        pytest.param(f"{RESTARTED}; pass a1; wait 600; collapse a1; pass a2", "a2", "a1 a1", id="again much later"),
        pytest.param(f"{RESTARTED}; pass a1; wait 600; {TOGETHER}; wait 999", "a1 a2", "a1", id="then together"),
        pytest.param(f"{TOGETHER}; wait 9999", "a1 a2", "", id="together"),
        pytest.param("collapse a1; wait 99; collapse a2; wait 999", "a1 a2", "", id="together, but found later"),
        pytest.param(f"{TOGETHER}; wait 999; forget a2", "a1 a2", "", id="together, with a new daemon"),
        pytest.param(f"{TOGETHER}; wait 999; stop a2", "a1", "", id="together, while an operator restarts one"),
        pytest.param(f"{TOGETHER}; wait 999; pass a2", "a2", "", id="the common cause may have ended"),
        pytest.param(f"{TOGETHER}; pass a2; pass a1", "a1 a2", "", id="it has ended"),
        pytest.param(f"{TOGETHER}; pass a2; collapse a1", "a2", "a1", id="it has ended for only one"),
        pytest.param("stop a2; collapse a1", "", "a1", id="without a serving replica it is alone"),
        pytest.param("upgrade a1; collapse a1; pass a2; wait 999", "a2", "", id="an upgrade restarts nothing"),
    ],
)
def test_two_replicas(steps: str, routed: str, restarts: str) -> None:
    Replicas("a1 a2").run(steps).assert_state(routed, restarts)


@pytest.mark.parametrize(
    ("groups", "steps", "routed", "restarts"),
    [
        ("a1", "collapse a1", "", "a1"),
        ("a1", "collapse a1; start a1", "a1", "a1"),
        ("a1", "collapse a1; start a1; collapse a1; wait 999", "a1", "a1"),
        # Another model is no replica.
        ("a1 b1", "collapse a1; collapse b1", "", "a1 b1"),
        ("a1 a2 a3", "collapse a1; pass a2", "a1 a2 a3", ""),
        ("a1 a2 a3", "collapse a1; pass a2; pass a3", "a2 a3", "a1"),
        ("a1 a2 a3", "collapse a1; pass a3; collapse a2; pass a3; wait 999", "a1 a2 a3", ""),
        # One after the other is not together.
        ("a1 a2 a3", "collapse a1; pass a2; pass a3; start a1; collapse a1; collapse a2; pass a3", "a3", "a1 a2"),
    ],
)
def test_other_numbers_of_replicas(groups: str, steps: str, routed: str, restarts: str) -> None:
    Replicas(groups).run(steps).assert_state(routed, restarts)


PREFILL_IS_BACK = "collapse d1; collapse p1; wait 999; start p1; pass p1"


@pytest.mark.parametrize(
    ("groups", "steps", "routed", "restarts"),
    [
        ("p1 d1", "collapse d1", "p1 d1", ""),
        ("p1 d1", "collapse d1; pass p1", "p1", "d1"),
        ("p1 d1", "collapse d1; collapse p1; wait 999", "d1", "p1"),
        ("p1 d1", "collapse p1; collapse d1; wait 999; start p1", "p1 d1", "p1"),
        ("p1 d1", PREFILL_IS_BACK, "p1 d1", "p1"),
        ("p1 d1", f"{PREFILL_IS_BACK}; pass d1; wait 999", "p1 d1", "p1"),
        ("p1 d1", f"{PREFILL_IS_BACK}; collapse d1", "p1", "p1 d1"),
        ("p1 d1", "collapse d1; collapse p1; start p1; collapse p1; wait 999; collapse d1", "p1 d1", "p1"),
        ("p1 d1 d2", "collapse d1; collapse d2; collapse p1", "d1 d2", "p1"),
        ("p1 p2 d1", "collapse d1; collapse p1; pass p2", "p2 d1", "p1"),
        ("p1 p2 d1", "collapse d1; collapse p1; pass p2; wait 180", "p2", "p1 d1"),
        ("p1 p2 d1", "collapse d1; collapse p1; collapse p2; wait 999", "p1 p2 d1", ""),
    ],
)
def test_prefill_restarts_first(groups: str, steps: str, routed: str, restarts: str) -> None:
    Replicas(groups).run(steps).assert_state(routed, restarts)


@pytest.mark.parametrize(
    ("steps", "routed"),
    [
        ("update a1; start a1; wait 59", "a2"),
        ("update a1; start a1; pass a1", "a1 a2"),
        ("update a1; start a1; wait 60", "a1 a2"),
        ("update a1; start a1; stumble a1; wait 999", "a2"),
        ("update a1; start a1; stop a2", "a1"),
        ("update a1; start a1; crash a2; start a2", "a1 a2"),
        ("update a1; update a2; start a1; start a2", "a1"),
        ("update a1; start a1; pass a1; forget a1", "a1 a2"),
        ("add a1; start a1", "a2"),
        ("stop a1; start a1", "a2"),
        ("stop a1; start a1; stumble a1; wait 999", "a1 a2"),
        ("crash a1; start a1", "a1 a2"),
    ],
)
def test_in_a_rollout_clients_wait_for_the_first_probes(steps: str, routed: str) -> None:
    Replicas("a1 a2").run(steps).assert_state(routed, "")


def test_only_exits_prevents_the_restart_but_it_leaves_the_router() -> None:
    replicas = Replicas("a1 a2", only_exits=True).run("collapse a1; pass a2")
    replicas.assert_state("a2", "")
    assert component.find_withheld_failure(replicas.ranks["a1"], replicas.take_snapshot("a1"))
    replicas.run("wait 999; forget a1").assert_state("a2", "")
    replicas.run("pass a1").assert_state("a1 a2", "")


def test_a_collapsed_replica_is_no_substitute_in_a_rollout() -> None:
    replicas = Replicas("a1 a2")
    assert list_substitutes(["a2"], replicas.take_snapshot(ROUTER_NODE)) == ["a1"]
    assert list_substitutes(["a2"], replicas.run(STILL_COLLAPSED).take_snapshot(ROUTER_NODE)) == []


@pytest.mark.parametrize(
    ("groups", "steps", "kind", "text"),
    [
        ("a1 a2", "collapse a1", Reason.WRONG_ANSWERS, "its restart waits for the probes of a2"),
        ("a1 a2", TOGETHER, Reason.WRONG_ANSWERS, "failed together with a2, so none leaves the router or restarts"),
        ("a1 a2", STILL_COLLAPSED, Reason.MODEL_COLLAPSED, "gives wrong answers; a restart has not helped"),
        ("d1 p1", "collapse d1; collapse p1", Reason.WRONG_ANSWERS, "so does its prefill group p1"),
    ],
)
def test_the_problem_says_why_it_does_not_restart(groups: str, steps: str, kind: Reason, text: str) -> None:
    replicas = Replicas(groups).run(steps)
    (problem,) = build_health(replicas.take_snapshot(replicas.names[0])).problems
    assert problem.cause.reason is kind
    assert text in problem.cause.message


def test_an_upgrade_shows_no_problem_for_the_new_mode() -> None:
    assert build_health(Replicas("a1").run("upgrade a1; forget a1").take_snapshot("a1")).problems == ()
