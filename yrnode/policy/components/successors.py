"""Decide when a relay is replaced by a successor, instead of being stopped and started.

The component stays ready meanwhile. If the successor fails, the present instance keeps serving.
"""

from __future__ import annotations

from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.message import Message
from yrnode.model.revision import name_revision
from yrnode.model.spec import ComponentSpec
from yrnode.model.succession import Succession
from yrnode.policy.components import start_limit
from yrnode.policy.components.routers import FINISH_REQUESTS_S


def must_replace(component: ComponentView, facts: Facts) -> bool:
    return facts.revisions.must_replace(component.spec, component.early_revision)


def restarts_by_successor(component: ComponentView, facts: Facts) -> bool:
    """Whether a planned restart of the component would need no stop now."""
    if component.state is ComponentState.STARTING and component.spec.instances_dir and not component.exit_cause:
        # It may serve already, and a stop would prolong an outage. So its successor follows its start.
        return not must_replace(component, facts) and not start_limit.is_overdue(component, facts)
    if component.lends_port is False or component.state is not ComponentState.READY or component.exit_cause:
        return False
    if not must_replace(component, facts):
        return True
    revisions = facts.revisions
    target = component.spec.rollout_target
    running = component.early_revision or revisions.installed.get(target, "")
    assigned = revisions.assigned.get(target, "")
    return revisions.keeps_listener(running, assigned) and find_spec(component, assigned, facts) is not None


def decide_start(component: ComponentView, facts: Facts) -> ComponentAction | None:
    """Return the start of a successor if one is due. `restarts_by_successor` must hold."""
    if not component.lends_port or (component.succession and component.succession.is_pending):
        return None
    target = component.spec.rollout_target
    revisions = facts.revisions
    if must_replace(component, facts) and find_failed_rollout(component, facts) is None:
        request = facts.operator_requests.get(target)
        drain_s = request.drain_s if request and request.rollout else FINISH_REQUESTS_S
        revision = revisions.assigned[target]
        cause = Cause(Reason.OPERATOR, Message("restarts with {}", "以{} 重启", name_revision(revision)))
    elif component.restart_request is not None:
        drain_s, revision, cause = component.restart_drain_s, component.early_revision, component.restart_request
    else:
        return None
    succession = Succession(max(drain_s, component.spec.stop_grace_s), revision, _get_attempt(target, facts))
    return ComponentAction(ComponentOperation.START_SUCCESSOR, component.name, cause, succession=succession)


def find_failed_rollout(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the successor with the assigned revision has failed, if it has."""
    target = component.spec.rollout_target
    last = component.succession
    assigned = facts.revisions.assigned.get(target), _get_attempt(target, facts)
    return last.failure if last and (last.revision, last.attempt) == assigned else None


def find_spec(component: ComponentView, revision: str, facts: Facts) -> ComponentSpec | None:
    """Return the component's spec in a revision. An empty one stands for the installed revision."""
    if not revision:
        return component.spec
    rendered = facts.revisions.rendered.get(revision)
    return next((spec for spec in rendered.specs if spec.name == component.name), None) if rendered else None


def _get_attempt(target: str, facts: Facts) -> int:
    rollout = facts.revisions.rollouts.get(target)
    return rollout.attempt if rollout else 0
