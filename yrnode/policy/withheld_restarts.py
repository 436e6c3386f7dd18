"""List the restarts that `restarts.only_exits` leaves to an operator: those that would be decided without it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupKind, GroupState
from yrnode.model.layout import ROUTER
from yrnode.model.message import Message
from yrnode.policy.components import cache, component
from yrnode.policy.group import serving
from yrnode.policy.ranks import engine_recovery
from yrnode.policy.routing import escalation


def find_withheld_restarts(facts: Facts) -> dict[str, Cause]:
    """Return the causes of the withheld restarts, by the target of `yrnode restart`.

    That target is also the component of its cause.
    """
    if not facts.settings.only_exits:
        return {}
    usual = replace(facts, settings=replace(facts.settings, only_exits=False))
    found: dict[str, Cause] = {}
    for target, cause in (*_list_failures(facts, usual), *_list_escalation_steps(usual)):
        message = Message(
            "would be restarted without restarts.only_exits: {}",
            "若未开启 restarts.only_exits，本应重启：{}",
            cause.describe(target),
        )
        found.setdefault(target, Cause(Reason.RESTART_WITHHELD, message, cause.detail, target))
    return found


def _list_failures(facts: Facts, usual: Facts) -> Iterator[tuple[str, Cause]]:
    for view in facts.components.values():
        if cause := component.find_withheld_failure(view, facts):
            yield view.restart_unit, cause
    for group in facts.groups.values():
        if (cause := _find_group_failure(group, usual)) and not _find_group_failure(group, facts):
            yield group.name, cause


def _find_group_failure(group: GroupView, facts: Facts) -> Cause | None:
    if group.record.state is not GroupState.RUNNING or not group.members:
        return None
    if group.kind is GroupKind.CACHE:
        return cache.find_failure(group, facts)
    step = engine_recovery.decide_step(group, serving.find_failure(group, facts), facts)
    return step if isinstance(step, Cause) else None


def _list_escalation_steps(usual: Facts) -> Iterator[tuple[str, Cause]]:
    for step in escalation.preview_steps(usual):
        yield from ((target, step.cause) for target in step.generations or (ROUTER,))
