"""Decide when a target that is not a group gets another revision.

Its own node decides alone, because a faulty revision may take away the etcd through which a correction would come.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.action import Catch, SaveRollout
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState
from yrnode.policy.cluster.operator_requests import is_paused
from yrnode.policy.components.successors import find_failed_rollout
from yrnode.policy.revisions import trial
from yrnode.policy.revisions.api_keys import follow_kept_keys, take_failed_keys
from yrnode.policy.revisions.spare_rollouts import is_idle_spare


def decide_rollout_actions(facts: Facts, catch: Catch) -> Iterator[SaveRollout]:
    for name, state in facts.revisions.rollouts.items():
        if not is_paused(name, facts) and not facts.shutting_down and not is_idle_spare(facts):
            with catch(f"rollout of {name}"):
                yield from filter(None, [_roll_out(name, state, facts) or _finish_trial(name, state, facts)])


def _roll_out(name: str, state: RolloutState, facts: Facts) -> SaveRollout | None:
    # The request in etcd counts, so that it is stored before etcd stops.
    request = facts.cluster.operator_requests.get(name)
    if request is None or (rollout := request.rollout) is None or rollout.attempt <= state.attempt:
        return None
    if rollout.node not in ("", facts.node_name) or rollout.revision not in facts.revisions.rendered:
        return None
    return SaveRollout(name, state.roll_out(rollout))


def _finish_trial(name: str, state: RolloutState, facts: Facts) -> SaveRollout | None:
    component = facts.components.get(name)
    good = facts.revisions.rendered.get(state.good)
    if component is None:
        return None
    parts = [part for part in facts.components.values() if part.spec.rollout_target == name]
    if facts.revisions.is_outdated(name):
        return _keep_installed(name, state, parts, facts)
    can_return = state.may_return and good and good.list_specs(name)
    if can_return and (cause := next(filter(None, (trial.find_component_failure(p, facts) for p in parts)), None)):
        reason = str(replace(cause, node=facts.node_name))
        returned = take_failed_keys(name, state.return_to_good(reason), facts.revisions)
        return SaveRollout(name, returned) if returned else None
    if name == ROUTER and (followed := follow_kept_keys(state, facts)):
        return SaveRollout(name, followed)
    new = facts.revisions.rendered.get(state.revision)
    if name == ROUTER and good and new and new.is_guarded and not good.is_guarded:
        # A rollback would open the endpoint again, so this revision is good as soon as it is ready.
        state = replace(state, good="")
    is_ready = all(part.state is ComponentState.READY and part.exit_cause is None for part in parts)
    if is_ready and (proven := trial.record_success(state, component.ready_at, facts.now)):
        return SaveRollout(name, proven)
    return None


def _keep_installed(name: str, state: RolloutState, parts: list[ComponentView], facts: Facts) -> SaveRollout | None:
    """Return to the revision that still serves, if the successor with the new one has failed."""
    cause = next(filter(None, (find_failed_rollout(part, facts) for part in parts)), None)
    if cause is None or state.revision != facts.revisions.assigned[name]:
        return None
    reason = Message(
        "{}; the previous relay keeps serving", "{}；原中继继续提供服务", replace(cause, node=facts.node_name)
    )
    return SaveRollout(name, replace(state, good=facts.revisions.installed[name]).return_to_good(reason))
