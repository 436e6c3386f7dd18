"""Random histories of one node, and rules that hold in all of them.

The decisions and the node's state are real. Simulated are the processes, the time that they need, and their failures.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hypothesis import Phase as HypothesisPhase
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from tests.policy.snapshots import RANKS, TIERS, spec
from tests.support.node_state import create_node_state, record_action
from yrnode.model.action import AcceptRequest, Action, ComponentAction, PublishPhase, PublishRequest, WriteRecords
from yrnode.model.cause import FAILURE_REASONS, Cause, Reason
from yrnode.model.check_result import fail, ok
from yrnode.model.cluster import ClusterOperation, ClusterState
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupOperation, GroupState, Phase
from yrnode.model.lifecycle import RUNNING, TRANSITIONS, WITH_PROCESS, ComponentOperation, ComponentState, Tier
from yrnode.model.rendered import RestartSettings
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions
from yrnode.node.operator import operator_requests
from yrnode.policy.components import component

PORT = Cause(Reason.LEFTOVERS, "port 1 is not free")
NAMES = st.sampled_from(list(TIERS))
VERBS = st.sampled_from(["start", "start", "stop", "restart"])
PAUSES = st.sampled_from([0.001, 0.5, 3.0, 15.0, 70.0, 650.0, 2000.0])


SETTINGS = RestartSettings(restart_limit=2)


class NodeHistory(RuleBasedStateMachine):
    """`processes`: the generation of each running process. `tasks`: what each component is doing."""

    @initialize()
    def begin(self) -> None:
        self.now = 0.0
        self.node = create_node_state([spec(name) for name in TIERS], self.now, settings=SETTINGS)
        self.processes: dict[str, int] = {}
        self.tasks: dict[str, str] = {}
        self.instances = 0
        self.revision = 0
        self.node.cluster = ClusterState(etcd_data_id="uuid")
        self.reconciles: int | None = None
        self.blocked: set[str] = set()
        self.failed_generations: set[int] = set()
        self.settle()

    # Events

    @rule(reconciles=st.integers(0, 3))
    def the_next_event_comes_early(self, reconciles: int) -> None:
        self.reconciles = reconciles

    @rule(pause=PAUSES)
    def time_passes(self, pause: float) -> None:
        self.now += pause
        self.settle()

    @rule(name=NAMES)
    def a_task_ends(self, name: str) -> None:
        self.finish(name)
        self.settle()

    @rule(names=st.sets(NAMES, max_size=2))
    def leftovers_block(self, names: set[str]) -> None:
        self.blocked = names

    @rule(name=NAMES)
    def the_start_completes(self, name: str) -> None:
        self.result(name, "gate", good=True)
        self.settle()

    @rule(steps=st.integers(1, 14))
    def everything_advances(self, steps: int) -> None:
        for _ in range(steps):
            self.now += 0.1
            self.advance("gate")

    @rule(name=NAMES, times=st.integers(1, 7))
    def it_exits_repeatedly(self, name: str, times: int) -> None:
        for _ in range(times):
            self.everything_advances(14)
            self.it_exits(name, Reason.EXITED)
            self.now += 10.0

    @rule(name=NAMES, check=st.sampled_from(["acts", "observes"]), good=st.booleans())
    def a_check_runs(self, name: str, check: str, good: bool) -> None:
        for _ in range(3):
            self.result(name, check, good)
        self.settle()

    @rule(name=NAMES, reason=st.sampled_from([Reason.EXITED] * 4 + [Reason.CONFIGURATION]))
    def it_exits(self, name: str, reason: Reason) -> None:
        if self.processes.pop(name, None) is None or self.view(name).exit_cause is not None:
            return
        group = self.node.groups["serve"]
        n, state = group.record.generation, self.view(name).state
        is_due = name in RANKS and state in RUNNING and group.should_run and self.node.etcd_available
        is_due = is_due and group.record.state is GroupState.RUNNING
        self.node.adopt_component(replace(self.node.components[name], exit_cause=Cause(reason, "exited", "", name)))
        self.reconciles = None
        self.settle()
        if is_due:
            assert self.node.groups["serve"].record.generation == n + 1, "one failure, one restart"

    @rule(up=st.booleans())
    def etcd_changes(self, up: bool) -> None:
        self.node.etcd_available = up and "etcd" in self.processes
        self.settle()

    @precondition(lambda self: not self.node.shutting_down)
    @rule(verb=VERBS, name=st.sampled_from(["all", "local", "serve", *TIERS]))
    def an_operator_requests(self, verb: str, name: str) -> None:
        operator_requests.apply_request(self.node, verb, name, Cause(Reason.OPERATOR, f"{verb} {name}"))
        self.settle()

    @precondition(lambda self: not self.node.shutting_down and self.now > 3000)
    @rule()
    def yrnode_shuts_down(self) -> None:
        self.node.begin_shutdown(operator_requests.list_stop_requests(self.node))
        self.settle()

    def teardown(self) -> None:
        if not hasattr(self, "world"):
            return
        if not self.node.shutting_down:
            self.check_recovery()
        self.check_shutdown()

    def check_recovery(self) -> None:
        operator_requests.apply_request(self.node, "start", "local", Cause(Reason.OPERATOR, "start local"))
        self.reconciles, self.blocked = None, set()
        for _ in range(40):
            self.now += 20.0
            self.advance("gate", "acts", "observes")
        s = self.snapshot()
        for name, c in s.components.items():
            if c.state is ComponentState.FAILED:
                assert c.cause is not None
                assert c.cause.message
            elif c.state is not ComponentState.READY:
                # It waits for a failed component and names it.
                assert component.describe_start_blockers(c, s), f"{name} is {c.state.value} for no reason"
                assert any(o.state is ComponentState.FAILED for o in s.components.values())
        assert len({self.view(name).state for name in RANKS}) == 1, "all ranks are in the same state"

    def check_shutdown(self) -> None:
        self.node.begin_shutdown(operator_requests.list_stop_requests(self.node))
        self.reconciles = None
        for _ in range(40):
            self.now += 20.0
            self.advance("gate")
        assert self.snapshot().is_fully_stopped
        assert not self.processes

    def advance(self, *checks: str) -> None:
        """All tasks succeed, and all processes pass these checks."""
        for name in TIERS:
            self.finish(name)
            for check in checks:
                self.result(name, check, good=True)
        self.node.etcd_available = "etcd" in self.processes
        self.settle()

    # The simulated node

    def view(self, name: str) -> ComponentView:
        return self.node.components[name]

    def snapshot(self) -> Snapshot:
        return self.node.create_snapshot(self.now, 0.5)

    def finish(self, name: str) -> None:
        match self.tasks.pop(name, ""):
            case "clean":
                blocked = PORT if name in self.blocked else None
                self.node.adopt_component(
                    replace(self.node.components[name], cleanup_done=blocked is None, cleanup_blocker=blocked)
                )
            case "stop":
                self.processes.pop(name, None)
                self.node.adopt_component(replace(self.node.components[name], fully_stopped=True))

    def result(self, name: str, check: str, good: bool) -> None:
        if name in self.processes:
            found = ok("fine") if good else fail("bad")
            self.node.record_result(name, self.view(name).instance, check, found, self.now)

    def settle(self) -> None:
        """Reconcile until there is nothing to do, or as often as there is time. A node must not act forever."""
        reconciles, self.reconciles = self.reconciles, None
        for _ in range(30 if reconciles is None else reconciles):
            self.node.cluster_synced = self.node.etcd_available
            s = self.snapshot()
            actions = decide_actions(s)
            if not actions:
                return
            targets = [a.name for a in actions if not isinstance(a.operation, ClusterOperation)]
            assert len(set(targets)) == len(targets)
            for action in actions:
                self.check(action, s)
                record_action(self.node, action, self.now)
                if isinstance(action.operation, ComponentOperation):
                    self.perform(action.operation, action.name)
                elif action.operation is not GroupOperation.SAVE_RECORD:
                    self.write(action)
        assert reconciles is not None, f"more actions: {actions}"

    def write(self, action: Action) -> None:
        """Write to etcd. On a single node every transaction succeeds."""
        self.revision += 1
        cluster = self.node.cluster
        if isinstance(action, WriteRecords):
            cluster = cluster.with_record(action.name, action.record, self.revision)
        elif isinstance(action, PublishPhase):
            if action.report.phase is Phase.CLEAN:
                self.node.restore_group(
                    replace(self.node.groups[action.name], clean_generation=action.report.generation)
                )
            cluster = cluster.with_phase_report(action.name, "n0", action.report)
        elif isinstance(action, AcceptRequest | PublishRequest):
            cluster = replace(cluster, operator_requests={**cluster.operator_requests, action.name: action.request})
        self.node.update_cluster(cluster, self.now)

    def perform(self, operation: ComponentOperation, name: str) -> None:
        match operation:
            case ComponentOperation.CLEAN:
                assert name not in self.tasks, "two tasks of one component at a time"
                self.tasks[name] = "clean"
            case ComponentOperation.START:
                assert name not in self.processes, "started beside a running process"
                self.instances += 1
                self.processes[name] = self.view(name).generation
                self.node.adopt_component(
                    replace(self.node.components[name], instance=f"i{self.instances}", pid=self.instances)
                )
            case ComponentOperation.STOP if self.view(name).state is ComponentState.STOPPING:
                self.tasks[name] = "stop"

    # Rules

    def check(self, action: Action, s: Snapshot) -> None:
        if isinstance(action, ComponentAction | WriteRecords | AcceptRequest):
            assert action.cause.message or action.cause.reason is Reason.STOPPED
        if not isinstance(action.operation, ComponentOperation):
            self.check_group(action, s)
            return
        c = s.components[action.name]
        assert action.operation in TRANSITIONS[c.state]
        match action.operation:
            case ComponentOperation.START:
                self.check_start(c, s)
            case ComponentOperation.STOP:
                self.check_stop(c, action.cause, s)
            case ComponentOperation.FINISH_STOP | ComponentOperation.FAIL | ComponentOperation.BACK_OFF if (
                c.state is ComponentState.STOPPING
            ):
                assert c.name not in self.tasks, "stopped before its processes have ended"
                assert c.name not in self.processes
        if action.operation is ComponentOperation.BACK_OFF:
            assert c.failure_count <= action.failure_count <= SETTINGS.restart_limit

    def check_start(self, c: ComponentView, s: Snapshot) -> None:
        for o in s.components.values():
            if o.tier.order < c.tier.order:
                assert o.state is ComponentState.READY, f"{c.name} starts over {o.name}, which is {o.state.value}"
        assert c.tier is Tier.ETCD or s.etcd_available
        if c.name not in RANKS:
            return
        record = self.node.groups["serve"].record
        assert record.state is GroupState.RUNNING
        for other in RANKS:
            # As they are now, not as they were when this was decided.
            assert self.processes.get(other, record.generation) == record.generation
            if self.view(other).state in WITH_PROCESS:
                assert self.view(other).generation == record.generation

    def check_stop(self, c: ComponentView, cause: Cause, s: Snapshot) -> None:
        above = [o for o in s.components.values() if o.tier.order > c.tier.order]
        if s.shutting_down and c.state in RUNNING and cause.reason is Reason.SHUTDOWN:
            assert not any(o.state in WITH_PROCESS for o in above), "higher tiers still need it"
        if cause.reason in FAILURE_REASONS and c.state in RUNNING:
            culprit = s.components[cause.component or c.name]
            assert culprit is c or culprit.spec.group == c.spec.group, "stopped for the failure of another component"
        if c.tier is Tier.CACHE and cause.reason is Reason.CHECK_FAILED:
            assert s.etcd_available
            assert s.components["etcd"].state is ComponentState.READY

    def check_group(self, action: Action, s: Snapshot) -> None:
        if not isinstance(action, WriteRecords) or action.operation in (
            GroupOperation.RESTORE_RECORD,
            GroupOperation.RESET_FAILURES,
        ):
            return
        record = action.record
        group = s.groups[action.name]
        if action.operation is GroupOperation.CLOSE_INCIDENT:
            assert (record.order, record.incident) == (group.record.order, None)
            return
        if action.operation is GroupOperation.START:
            assert (record.generation, record.state) == (group.record.generation, GroupState.RUNNING)
            assert not any(name in self.processes for name in RANKS)
            return
        assert record.generation == group.record.generation + 1
        if record.cause.is_failure:
            assert group.record.generation not in self.failed_generations, "two restarts in one generation"
            self.failed_generations.add(group.record.generation)
            culprit = s.components[record.cause.component]
            assert culprit.name in RANKS
            assert culprit.generation == group.record.generation
            late = culprit.deadline is not None and self.now >= culprit.deadline
            ended = culprit.stop_cause is not None and culprit.stop_cause.is_failure
            assert culprit.exit_cause or culprit.checks["acts"].failing or late or ended


NodeHistory.TestCase.settings = settings(
    max_examples=80,
    stateful_step_count=40,
    deadline=None,
    derandomize=True,
    # Remove this to shorten a failing history, which takes minutes.
    phases=(HypothesisPhase.generate,),
)
TestHistories: Any = NodeHistory.TestCase
