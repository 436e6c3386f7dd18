"""Create the state of a node from components and layouts, without revisions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from yrnode.model.action import AcceptRequest, Action, ComponentAction, SaveRecord, SaveRollout
from yrnode.model.cluster import KnownNames
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.redaction import Redactor
from yrnode.model.rendered import RestartSettings
from yrnode.model.spec import ComponentSpec
from yrnode.node import transitions
from yrnode.node.state import NodeState
from yrnode.policy.cluster import operator_requests
from yrnode.policy.group.decision import create_first_record


def create_node_state(
    specs: Iterable[ComponentSpec],
    now: float,
    node_name: str = "n0",
    layouts: Mapping[str, GroupLayout] | None = None,
    names: KnownNames | None = None,
    redact: Callable[[str], str] | None = None,
    settings: RestartSettings | None = None,
) -> NodeState:
    """The state before anything runs. `layouts`: by group; a group without one runs on this node alone. `names`: what
    operators' requests may be for; else everything that `specs` and `layouts` name."""
    layouts = layouts or {}
    components, members = {}, dict[str, list[ComponentSpec]]()
    for spec in specs:
        checks = transitions.create_check_histories(spec)
        components[spec.name] = ComponentView(spec, ComponentState.STOPPED, now, checks=checks)
        if name := spec.group or spec.cache_group:
            members.setdefault(name, []).append(spec)
    groups = {}
    for name, found in members.items():
        layout = layouts.get(name) or GroupLayout((node_name,))
        kind = GroupKind.SERVING if found[0].group else GroupKind.CACHE
        view = GroupView(name, create_first_record(), tuple(spec.name for spec in found), kind, record_read_at=now)
        groups[name] = replace(
            view, nodes=layout.nodes, config_digest=layout.config_digest, coupled_groups=layout.coupled_groups
        )
    nodes = dict.fromkeys((node_name, *(node for group in groups.values() for node in group.nodes)))
    # Without the datasystem, no group contains all nodes.
    nodes |= dict.fromkeys(sorted(names.nodes if names else ()))
    targets = frozenset({operator_requests.ALL_TARGETS, *components, *groups, *nodes})
    return NodeState(
        components,
        groups,
        node_name=node_name,
        cluster_nodes=tuple(nodes),
        group_layouts=layouts,
        names=names or KnownNames(frozenset(nodes), targets),
        redact=redact or Redactor(),
        etcd_status_since=now,
        settings=settings or RestartSettings(),
    )


def record_action(state: NodeState, action: Action, now: float) -> None:
    """Change the state as the daemon does, without files and events. A write to etcd changes nothing."""
    match action:
        case ComponentAction():
            state.apply_action(action, now)
        case SaveRecord(name, record):
            state.accept_record(name, record, now)
        case SaveRollout(target, rollout):
            state.set_rollout(target, rollout)
        case AcceptRequest(target, _, request):
            state.accept_request(target, request)
