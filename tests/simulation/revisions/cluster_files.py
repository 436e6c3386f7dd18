"""Cluster files reduced to what decisions depend on, the edits of an operator, and what the files render to."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tests.simulation.processes import CACHE, create_spec
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import Tier
from yrnode.model.rendered import RenderedRevision
from yrnode.model.rollout_target import RolloutTarget, StatePlace

BLUE, GREEN, ADDED = GROUPS = ("blue", "green", "added")
_TARGETS = {
    CACHE: RolloutTarget(tier=Tier.CACHE, component_nodes={"worker": ()}, state_place=StatePlace.GROUP_RECORD),
    "router": RolloutTarget(tier=Tier.ROUTER, component_nodes={"router": ()}, state_place=StatePlace.EVERY_NODE),
}


@dataclass(frozen=True)
class Group:
    """`device`: on each of its nodes. `is_faulty`: its processes exit during their start."""

    nodes: tuple[str, ...]
    device: int | None = None
    flag: int = 0
    is_faulty: bool = False


@dataclass(frozen=True)
class ClusterFile:
    """`groups`: also the cache, which has all nodes. `is_coupled`: by `restart_with`. Its text is its `repr`."""

    groups: Mapping[str, Group]
    has_replicas: bool = False
    is_coupled: bool = False
    has_cache: bool = True
    block_format: int = 0
    model: int = 0
    """The last part of its path, with which the keys of its blocks begin."""

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.groups[CACHE].nodes

    def change_group(self, name: str, **values: Any) -> ClusterFile:
        if name not in self.groups:
            return self
        return replace(self, groups={**self.groups, name: replace(self.groups[name], **values)})

    def list_coupled_groups(self, name: str) -> tuple[str, ...]:
        return {BLUE: (GREEN,), GREEN: (BLUE,)}.get(name, ()) if self.is_coupled and GREEN in self.groups else ()


def render_file(revision: str, file: ClusterFile, current: ClusterFile, node: str) -> RenderedRevision:
    """The only argument of each component is the ID of the revision."""
    specs, layouts = [], {}
    for name, group in file.groups.items():
        if name == CACHE and not file.has_cache:
            continue
        if name == CACHE:
            layouts[name] = GroupLayout(current.nodes, repr(replace(group, nodes=())), is_cache=True)
            spec = create_spec("worker", "worker", Tier.CACHE, cache_group=CACHE)
        else:
            devices = dict.fromkeys(group.nodes, frozenset({f"NPU {group.device}"}))
            digest, coupled = f"{group} {file.model} {file.block_format}", current.list_coupled_groups(name)
            blocks = {"model": frozenset({f"{file.block_format}/{file.model}"})} if file.has_cache else {}
            layout = GroupLayout(group.nodes, digest, coupled, len(group.nodes), devices, blocks)
            layouts[name] = replace(layout, key_name=f"model-{file.model}", stores_in_workers=file.has_cache)
            spec = create_spec(f"rank/{name}/{node}", "rank", Tier.ENGINE, group=name)
        if node in group.nodes or name == CACHE:
            specs.append(replace(spec, argv=(revision,)))
    replicas = (BLUE, GREEN) if file.has_replicas else ()
    digests = {name: layout.config_digest for name, layout in layouts.items()}
    router = RouterLayout((), replicas, (replicas,) if replicas else ())
    return RenderedRevision(tuple(specs), file.nodes, layouts, digests, router, targets=_TARGETS)


# Edits. `machines`: all that exist, also those that the file does not have.

Edit = Callable[[ClusterFile, tuple[str, ...]], ClusterFile]


def change_flags(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    flag = file.groups[BLUE].flag + 1
    return file.change_group(BLUE, flag=flag, is_faulty=False).change_group(GREEN, flag=flag)


def break_group(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return file.change_group(BLUE, is_faulty=True)


def change_cache(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return file.change_group(CACHE, flag=file.groups[CACHE].flag + 1, is_faulty=False)


def break_cache(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return file.change_group(CACHE if file.has_cache else GREEN, is_faulty=True)


def change_block_format(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return replace(file, block_format=file.block_format + 1)


def switch_model(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    """To the other one of two, so the second switch goes back."""
    return replace(file, model=1 - file.model)


def toggle_coupling(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return replace(change_flags(file, machines), is_coupled=not file.is_coupled)


def swap_groups(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    """Each gets the nodes and the device of the other."""
    blue, green = file.groups[BLUE], file.groups.get(GREEN) or Group(file.nodes[-1:], 3)
    file = file.change_group(BLUE, nodes=green.nodes, device=green.device)
    return file.change_group(GREEN, nodes=blue.nodes, device=blue.device)


def add_or_remove_node(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    last = machines[-1]
    if last not in file.nodes:
        return file.change_group(CACHE, nodes=machines).change_group(BLUE, nodes=(*file.groups[BLUE].nodes, last))
    for name, group in file.groups.items():
        file = file.change_group(name, nodes=tuple(node for node in group.nodes if node != last) or machines[:1])
    return file


def add_or_remove_group(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    others = {name: group for name, group in file.groups.items() if name != ADDED}
    return replace(file, groups=others if ADDED in file.groups else {**others, ADDED: Group(file.nodes[-2:], 2)})


def rename_group(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    """The new group needs the devices of the removed one."""
    names = {GREEN: ADDED, ADDED: GREEN}
    return replace(file, groups={names.get(name, name): g for name, g in file.groups.items()}, has_replicas=False)


GROUP_EDITS: tuple[Edit, ...] = (change_flags, change_block_format, toggle_coupling, swap_groups, add_or_remove_node)
"""They need a rollout."""
EDITS: tuple[Edit, ...] = (*GROUP_EDITS, change_cache, add_or_remove_group, rename_group, break_group, break_cache)
