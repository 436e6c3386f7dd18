"""A simulated node with revisions.

Its tasks repeat the I/O of `revision_sync.py`, `apply.py` and `draining.py` in the same order. Each `yield` is a wait
for the disk or for etcd, in which a fault can happen.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.simulation.revisions import invariants
from tests.simulation.revisions.cluster_files import render_file
from tests.simulation.revisions.steps import Step
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import AcceptRequest, Action
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.revision import Revision, RevisionCheck, RolloutRequest, get_number
from yrnode.model.snapshot import Snapshot
from yrnode.node.operator.apply import CONFIRM_ATTEMPTS, CONFIRM_DELAY_S
from yrnode.node.revisions import installation
from yrnode.node.revisions.files import SavedRevisions
from yrnode.node.state import NodeState
from yrnode.policy.cluster import cluster_sync, operator_requests
from yrnode.policy.revisions import current as policy
from yrnode.policy.revisions.report import build_revision_report

if TYPE_CHECKING:
    from tests.simulation.revisions.cluster import RevisionCluster

IO_S, RETRY_S = 0.02, 2.0
Task = Iterator[float]
"""Yields the longest time that it waits, in seconds."""


class RevisionNode(SimulatedNode):
    """On its disk: `own_text`, its cluster file; `texts`, by ID; `saved_revisions`."""

    cluster: RevisionCluster

    def __init__(self, cluster: RevisionCluster, name: str, own_text: str) -> None:
        self.replace_disk(own_text)
        super().__init__(cluster, name)

    def replace_disk(self, own_text: str) -> None:
        self.own_text, self.texts, self.saved_revisions = own_text, dict[str, Revision](), SavedRevisions()
        self.saved_groups, self.saved_requests, self.known_data = {}, {}, cluster_sync.KnownEtcdData()

    def _create_state(self) -> NodeState:
        saved = self.saved_revisions
        current = self.texts.get(saved.current) or Revision(1, self.own_text)
        self.loaded = {current.id: current} | {r: self.texts[r] for r in saved.installed.values() if r in self.texts}
        self.next_current, self._is_locked = "", False
        self._inputs: object = None
        self._drains: dict[tuple[str, int], float] = {}
        """By group and number of the request: when the drain ends."""
        state = NodeState({}, node_name=self.name, etcd_status_since=self.cluster.now)
        rendered = self._render(self.loaded, current.id)
        state.revisions = RevisionView(current.id, not saved.current, rendered, rollouts=saved.rollouts)
        installation.install_saved_revisions(state, saved.installed, self.cluster.now)
        left = (group for name, group in self.saved_groups.items() if name not in state.groups)
        former = {group.name: group.record for group in left if group.clean_generation}
        state.revisions = replace(state.revisions, former_groups=former)
        return state

    def _render(self, loaded: dict[str, Revision], current: str) -> dict[str, RenderedRevision]:
        files = {key: self.cluster.files[revision.text] for key, revision in loaded.items()}
        return {key: render_file(loaded[key].id, file, files[current], self.name) for key, file in files.items()}

    def create_snapshot(self) -> Snapshot:
        return self.state.create_snapshot(self.cluster.now)

    def start_task(self, task: Task) -> None:
        """It holds the lock of the revisions, and ends with the daemon."""

        def run_locked() -> Task:
            while self._is_locked:
                yield 5 * IO_S
            self._is_locked = True
            yield from task
            self._is_locked = False

        number = self.daemon_number
        self.cluster.run_task(run_locked(), lambda: number == self.daemon_number)

    # Reconcile loop

    def _prepare_decision(self) -> Snapshot:
        installation.follow_revisions(self.state, self.cluster.now)
        invariants.check_installed(self.cluster, self)
        invariants.record_keeper(self.cluster, self)
        self._save_revisions()
        self._continue_drains()
        snapshot = super()._prepare_decision()
        needed, should_store = policy.list_needed_revisions(snapshot), policy.should_store_current(snapshot)
        connection = self.connected_since, snapshot.cluster.etcd_data_id
        inputs = needed, should_store, snapshot.cluster.current_revision, snapshot.cluster_synced, connection
        if inputs != self._inputs:
            self._inputs = inputs
            self.start_task(self._synchronize())
        self._publish_report(snapshot)
        return snapshot

    def _perform(self, action: Action) -> bool:
        if action.operation is ComponentOperation.STOP:
            invariants.check_stop(self.cluster, self, action)
        is_fenced = self.name in self.state.cluster.fences
        if isinstance(action, AcceptRequest) and is_fenced and (rollout := action.request.rollout):
            self._record_own_request(action, rollout)
        return super()._perform(action)

    def _record_own_request(self, action: AcceptRequest, rollout: RolloutRequest) -> None:
        """A node that returns may roll out its groups, as an operator may."""
        if action.request != self.state.cluster.operator_requests.get(action.name):
            self.cluster.ledger.record_request(action.name, rollout)

    def _save_revisions(self) -> None:
        view = self.state.revisions
        current = self.next_current or ("" if view.is_provisional else view.current)
        self.saved_revisions = SavedRevisions(current, view.installed, view.rollouts)

    def _publish_report(self, snapshot: Snapshot) -> None:
        report, registration = build_revision_report(snapshot), self.cluster.etcd.state.nodes.get(self.name)
        if registration is not None and registration.health.revisions != report and self.can_reach_etcd():
            self.cluster.etcd.register_node(self.name, replace(registration, health=NodeHealth(revisions=report)))
            self.cluster.notify_watchers()

    def _continue_drains(self) -> None:
        if not self.state.operator_requests:
            return
        cluster, snapshot = self.cluster, self.create_snapshot()
        previous, self._drains = self._drains, {}
        for name, restart in operator_requests.find_draining_groups(snapshot).items():
            if operator_requests.choose_draining_node(snapshot.groups[name], restart.node, snapshot) != self.name:
                continue
            key = name, snapshot.operator_requests[name].seq
            self._drains[key] = previous.get(key) or cluster.now + 0.5 + cluster.draw(0.2, 1.0) * restart.drain_s
            if key not in previous:
                cluster.schedule(self._drains[key], self.wake)
                if restart.drain_s:
                    cluster.schedule(cluster.now + 0.5, lambda: cluster.reach_step(Step.DRAINING, self))
            elif cluster.now >= self._drains[key]:
                self.state.request_group_restart(name, Cause(Reason.OPERATOR, restart.reason))
                cluster.reach_step(Step.DRAINED, self)

    # Synchronization

    def _synchronize(self) -> Task:
        snapshot = self.create_snapshot()
        yield from self._load(policy.choose_current(snapshot), is_stored=bool(snapshot.cluster.current_revision))
        snapshot, is_answered = self.create_snapshot(), True
        if policy.should_store_current(snapshot):
            current = self.loaded[snapshot.revisions.current]
            self.texts[current.id] = current
            is_answered = (yield from self._make_current(current, snapshot.cluster)) is not None
        if snapshot.cluster_synced and not snapshot.revisions.is_provisional:
            yield IO_S
            if is_answered := is_answered and self.can_reach_etcd():
                self.restore_texts(policy.list_needed_revisions(snapshot))
        if self.state.revisions.unavailable or not is_answered:
            self.cluster.schedule(self.cluster.now + RETRY_S, self._retry)

    def _retry(self) -> None:
        self._inputs = None
        self.wake()

    def restore_texts(self, needed: frozenset[str]) -> None:
        self.cluster.etcd.texts |= {key: revision for key, revision in self.loaded.items() if key in needed}

    def _load(self, chosen: str, *, is_stored: bool = True) -> Task:
        before, loaded, unavailable = self.state.revisions, {}, {}
        for key in sorted(policy.list_needed_revisions(self.create_snapshot()) | {chosen}):
            if key not in self.loaded:
                # Scripts of `env_from` may take long.
                yield self.cluster.random.choice([IO_S, IO_S, 3.0])
            if revision := self.loaded.get(key) or self.fetch_revision(key):
                loaded[key] = revision
            else:
                unavailable[key] = "its text is neither in etcd nor in this node's file"
        current, rendered = chosen if chosen in loaded else before.current, before.rendered
        if current != before.current or loaded != self.loaded:
            yield IO_S
            rendered = self._render(loaded, current)
        if current == chosen and policy.should_make_current(chosen, before, is_stored=is_stored):
            self.texts[current], self.next_current = loaded[current], ""
            installation.set_current_revision(self.state, current, rendered)
            self.cluster.log(f"{self.name}: {current} is current")
            self.cluster.reach_step(Step.LOADED, self)
        self.loaded, check = loaded, RevisionCheck(chosen, unavailable.get(chosen, ""))
        self.state.revisions = replace(self.state.revisions, rendered=rendered, unavailable=unavailable, check=check)
        if self.state.revisions != before:
            self.wake()

    def fetch_revision(self, key: str) -> Revision | None:
        stored = self.cluster.etcd.texts.get(key) if self.can_reach_etcd() else None
        revision = self.texts.get(key) or stored or Revision(get_number(key), self.own_text)
        return self.texts.setdefault(key, revision) if revision.id == key else None

    def _make_current(self, revision: Revision, seen: ClusterState) -> Generator[float, None, bool | None]:
        """Return None without an answer."""
        yield IO_S
        if not self.can_reach_etcd():
            return None
        is_written = self.cluster.make_current(self, revision, seen)
        yield IO_S
        is_answered = self.can_reach_etcd() and self.cluster.draw(0.0, 1.0) > self.cluster.lost_answer_share
        return is_written if is_answered else None

    # Apply

    def apply_text(self, text: str) -> Task:
        snapshot = self.create_snapshot()
        stored = snapshot.cluster.current_revision
        if policy.find_change_blocker(snapshot):
            return
        if stored is not None and stored.id != snapshot.revisions.current:
            yield from self._load(stored.id)
        current = self.loaded[self.state.revisions.current]
        if stored is not None and (stored.id, text) == (current.id, current.text):
            return
        revision = Revision(get_number(stored.id if stored else "") + 1, text, self.name)
        self.cluster.log(f"OPERATOR {self.name}: apply {revision.id} {text}")
        self.save_applied(revision)
        self.cluster.reach_step(Step.SAVED, self)
        is_written = yield from self._make_current(revision, snapshot.cluster)
        for _ in range(CONFIRM_ATTEMPTS if is_written is None else 0):
            found = self.cluster.etcd.state.current_revision
            if is_written := self.can_reach_etcd() and found is not None and found.id == revision.id:
                break
            yield CONFIRM_DELAY_S
        if is_written:
            yield from self._load(revision.id)
            return
        self.cluster.log(f"{self.name}: apply {revision.id} is rejected")
        self.cluster.ledger.applied.discard(revision)
        self.next_current = ""
        self._save_revisions()
        self.texts.pop(revision.id, None)

    def save_applied(self, revision: Revision) -> None:
        self.texts[revision.id], self.next_current = revision, revision.id
        self._save_revisions()
