"""The commands of an operator, carried out by yrnode's own operations."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from tests.simulation.revisions.cluster import RevisionCluster
from tests.simulation.revisions.cluster_files import Edit
from tests.simulation.revisions.node import RevisionNode, Task
from tests.simulation.revisions.steps import Step
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.node.operator import operator_requests
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.policy.operator.impact import validate_request
from yrnode.policy.operator.verbs import resolve_request
from yrnode.policy.revisions import rollout_order
from yrnode.policy.revisions.report import list_target_statuses

POLL_S, MAX_POLLS = 4.0, 40


def change_cluster(cluster: RevisionCluster, edits: Iterable[Edit], drain_s: float) -> Task:
    """Edit the file, apply it, stop the removed groups, and roll out each pending one once."""
    for edit in edits:
        cluster.file = edit(cluster.file, cluster.node_names)
    text, done = cluster.write_file(cluster.file), set[str]()
    is_applied, earlier = False, set(cluster.ledger.applied)
    for _ in range(MAX_POLLS):
        node = cluster.nodes[cluster.random.choice(cluster.node_names)]
        if node.daemon_up:
            is_applied |= node.loaded[node.state.revisions.current].text == text
            if is_applied and not _continue_rollout(node, done, drain_s):
                return
            # A second attempt would hide that a stored revision has vanished.
            if not is_applied and not any(revision.text == text for revision in cluster.ledger.applied - earlier):
                node.start_task(node.apply_text(text))
        yield POLL_S


def _continue_rollout(node: RevisionNode, done: set[str], drain_s: float) -> bool:
    """Return whether a target is left. Mostly in the order of `yrnode rollout`. Sometimes the operator names
    another target, or does not wait for the previous one."""
    snapshot, random = node.create_snapshot(), node.cluster.random
    statuses, replicas = list_target_statuses(snapshot), snapshot.router_layout.replicas
    order = rollout_order.order_pending_targets(statuses, replicas)
    named = rollout_order.order_named_targets(statuses, [*order.held, *(s.name for s in statuses if s.is_removed)])
    left = [status for status in (*order.steps, *named) if status.name not in done]
    if left and (not rollout_order.list_busy_targets(statuses, replicas) or random.random() < 0.1):
        target = left[0] if random.random() < 0.5 else random.choice(left)
        if request(node, "stop", target.name) if target.is_removed else roll_out(node, target.name, drain_s):
            done.add(target.name)
    return bool(left)


def roll_out(node: RevisionNode, target: str, drain_s: float) -> bool:
    """Return whether the node has accepted the request."""
    step = RolloutStep(target, drain_s=drain_s, allow_outage=True)
    with contextlib.suppress(RequestRejected, UsageError):
        if request_rollout(node.state, step, Cause(Reason.OPERATOR, "rollout"), node.cluster.now)["attempt"]:
            _record_request(node, "rollout", target)
            node.cluster.reach_step(Step.REQUESTED, node)
            return True
    return False


def request(node: RevisionNode, verb: str, target: str) -> bool:
    """Return whether the node has accepted the request."""
    with contextlib.suppress(RequestRejected, UsageError):
        if node.daemon_up:
            validate_request(resolve_request(verb, target, node.state.create_snapshot(0.0)))
            before = node.state.operator_requests
            operator_requests.apply_request(node.state, verb, target, Cause(Reason.OPERATOR, verb))
            if verb != "start" or node.state.operator_requests != before:
                _record_request(node, verb, target)
            return True
    return False


def _record_request(node: RevisionNode, verb: str, target: str) -> None:
    cluster = node.cluster
    cluster.log(f"OPERATOR {node.name}: {verb} {target}")
    cluster.operators_interfere |= verb not in ("pause", "resume")
    if verb in ("rollout", "start") and (rollout := node.state.operator_requests[target].rollout):
        cluster.ledger.record_request(target, rollout)
    node.save()
    node.wake()
