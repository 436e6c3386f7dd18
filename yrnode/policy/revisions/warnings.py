"""Describe what an operator should consider before a rollout: risks, the way back, and how to avoid an outage."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.model.facts import Facts
from yrnode.model.layout import ROUTER, GroupLayout
from yrnode.model.revision import name_revision
from yrnode.model.rollout_target import TargetStatus
from yrnode.policy.components.cached_blocks import find_collision
from yrnode.policy.revisions.changed_weights import list_weights_warnings
from yrnode.policy.revisions.group_revision import list_gone_nodes
from yrnode.policy.revisions.joined_groups import describe_block_change, find_shared_keys, needs_new_seed
from yrnode.policy.revisions.key_collisions import may_share_keys
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_order import find_failed_twin
from yrnode.policy.revisions.rollout_plan import RolloutPlan, can_pass_port, plan_rollout
from yrnode.policy.routing.stage_pairs import are_two_versions


def list_warnings(plan: RolloutPlan, facts: Facts) -> list[str]:
    statuses = list_target_statuses(facts)
    own = next(status for status in statuses if (status.name, status.node) == (plan.target, plan.member))
    failed = find_failed_twin(own, statuses, facts.router_layout.replicas)
    failures = [f"the same change failed on {failed.label}: {failed.rollout.return_reason}"] if failed else []
    running = own.rollout.revision
    stays_reachable = (
        facts.router_layout.address
        or facts.revisions.keeps_relay(running, facts.revisions.current)
        or can_pass_port(running, plan.member, facts)
    )
    if plan.target == ROUTER and plan.member and not plan.has_outage and not stays_reachable:
        failures.append(f"without router.address, the clients of {plan.member} must use another router meanwhile")
    weights = list_weights_warnings(plan.target, facts.revisions.current, facts)
    return [*failures, *weights, *_list_model_warnings(plan, facts), *_describe_return(own, facts)]


def list_pending_warnings(facts: Facts) -> list[str]:
    """Return the warnings that `apply` shows about the models of all pending groups."""
    pending = dict.fromkeys(status.name for status in list_target_statuses(facts) if status.is_pending)
    plans = (plan_rollout(name, facts) for name in pending)
    return list(dict.fromkeys(warning for plan in plans for warning in _list_model_warnings(plan, facts)))


def list_all_weights_warnings(facts: Facts) -> list[str]:
    """Return the warnings about changed weights that get no new hash seed.

    `apply` shows them also for an unchanged file.
    """
    current = facts.revisions.current
    return [warning for name in facts.group_layouts for warning in list_weights_warnings(name, current, facts)]


def _list_model_warnings(plan: RolloutPlan, facts: Facts) -> Iterator[str]:
    name = plan.target
    current = facts.revisions.current
    old = facts.group_layouts.get(name)
    new = facts.revisions.get_layout(current, name)
    if old is None or new is None:
        return
    if plan.has_outage and name in facts.router_layout.replicas and (advice := _describe_advice(name, facts)):
        yield f"to avoid the outage, {advice}"
        if not new.has_fixed_seed and needs_new_seed(name, current, facts):
            yield "or run yrnode apply again, which chooses a new PYTHONHASHSEED unless bin.vllm names it"
    for other, settings in find_shared_keys(name, facts).items():
        yield f"{name} and {other} would share cached blocks although they differ in {', '.join(settings)}"
    if peer := _find_unchanged_peer(name, old, new, facts):
        yield f"{name} gets a new model, but its peer {peer} does not; with different weights, responses are wrong"
    if lost := sorted(old.served_names - new.served_names):
        yield f"requests for the model {lost[0]} will fail; to keep that name, add it to served-model-name"


def _find_unchanged_peer(name: str, old: GroupLayout, new: GroupLayout, facts: Facts) -> str:
    """Return a group of the other role that keeps the model which this one leaves, and still works with it."""
    layouts = facts.revisions.rendered[facts.revisions.current].layouts
    model = old.pairing.get("model")
    if model == new.pairing.get("model"):
        return ""
    keeping = (peer for peer in new.peers if layouts[peer].pairing.get("model") == model)
    return next((peer for peer in keeping if not (new.hands_off and are_two_versions(name, peer, layouts))), "")


def _describe_advice(name: str, facts: Facts) -> str:
    current = facts.revisions.current
    new = facts.revisions.get_layout(current, name)
    if new is None or not describe_block_change(name, facts.group_layouts[name], current, facts):
        return ""
    if not new.key_name:
        return "set model to the model's directory, and unset VLLM_MODEL_REDIRECT_PATH"
    collision = find_collision(name, current, facts)
    rename = f"give the model's path a new last part instead of {new.key_name}; a symbolic link is enough"
    if may_share_keys(facts.group_layouts[name], new):
        return rename
    if collision is None:
        return ""
    if collision.writer or not collision.kind.cache_generation:
        return rename
    return f"first run yrnode restart cache, which may still have blocks of a previous {new.key_name}"


def _describe_return(own: TargetStatus, facts: Facts) -> Iterator[str]:
    back = own.rollout.last_served
    if not back or own.is_removed:
        return
    if gone := list_gone_nodes(own.name, back, facts):
        yield f"if it fails, it cannot roll back: {name_revision(back)} needs node {gone[0]}, which is gone"
    elif back != own.rollout.revision:
        yield f"if it fails, it rolls back to {name_revision(back)}, the last one that was ready"
