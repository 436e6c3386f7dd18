"""Find the restart that the latest escalation step requests. Every node reads it from etcd, also the router's."""

from __future__ import annotations

from yrnode.model.cause import Cause
from yrnode.model.escalation import EscalationStep
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.layout import ROUTER
from yrnode.policy.components.routers import list_present_routers


def find_group_restart(group: GroupView, facts: Facts) -> Cause | None:
    steps = _list_published_steps(facts)
    return next((step.cause for step in steps if step.generations.get(group.name) == group.record.generation), None)


def find_component_restart(component: ComponentView, facts: Facts) -> Cause | None:
    steps = _list_published_steps(facts) if component.name == ROUTER else []
    return next((step.cause for step in steps if step.instance and step.instance == component.instance), None)


def _list_published_steps(facts: Facts) -> list[EscalationStep]:
    if facts.settings.only_exits:
        # A step may be older than the setting.
        return []
    return [node.ladder.step for node in list_present_routers(facts).values() if node.ladder.step]
