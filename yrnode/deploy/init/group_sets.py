"""Divide the hosts into groups: replicas, or groups for prefill and for decode."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from yrnode.deploy.init.serve_line import ROLE_NAMES, ServeLine
from yrnode.deploy.init.shape import Shape, choose_shape
from yrnode.deploy.on_host.survey import Survey


@dataclass(frozen=True)
class GroupSet:
    """The equal groups that run one `vllm serve` line. `groups` has the hosts of each, by its name."""

    line: ServeLine
    shape: Shape
    groups: Mapping[str, Sequence[str]]
    is_headless: bool
    notes: Sequence[str] = ()
    """The ways in which the groups differ from the line."""

    @property
    def name(self) -> str:
        return ROLE_NAMES[self.line.role]

    @property
    def first_group(self) -> str:
        return next(iter(self.groups))

    def build_rank_settings(self) -> dict[int, dict[str, object]]:
        """Return `per_rank` of a group. In the mode `headless`, only the first rank of a host has a server."""
        own, shape = self.line.rank_env, self.shape
        count = shape.hosts * shape.ranks // shape.nodes_per_rank if own else 0
        ranks = range(0, count, shape.ranks if self.is_headless else 1)
        return {rank: {"env": own[rank % len(own)]} for rank in ranks}


def form_group_sets(
    surveys: Mapping[str, Survey], lines: Sequence[ServeLine], prefill: Sequence[str], spares: Sequence[str]
) -> list[GroupSet]:
    """Form as many groups for each line as fit its hosts. If all hosts prefill, they also decode."""
    others = [host for host in surveys if host not in prefill and host not in spares] or prefill
    group_sets = []
    for given in lines:
        # Roles that share their hosts need their NPUs as they are given.
        fills_hosts = given.is_one_rank and others != prefill
        line = _widen_to_host(given) if fills_hosts else given
        hosts = prefill if line.role == "producer" else others
        shape = choose_shape([surveys[host] for host in hosts], line)
        names = _name_groups(line, len(hosts) // shape.hosts, surveys)
        groups = {name: hosts[n * shape.hosts :][: shape.hosts] for n, name in enumerate(names)}
        has_several_ranks = shape.hosts * shape.ranks > shape.nodes_per_rank
        # vLLM rejects a server for each rank of a model without experts.
        is_headless = has_several_ranks and not surveys[hosts[0]].has_experts
        notes = list(_describe_changes(line, shape, fills_hosts, is_headless))
        group_sets.append(GroupSet(line, shape, groups, is_headless, notes))
    return group_sets


def _widen_to_host(line: ServeLine) -> ServeLine:
    """Remove the limits that describe one rank. More NPUs than a rank needs are those of the host."""
    is_of_host = len(line.devices) > line.count_rank_npus(line.tensor_parallel)
    return replace(line, devices=line.devices if is_of_host else (), ranks_per_host=0)


def _describe_changes(line: ServeLine, shape: Shape, fills_hosts: bool, is_headless: bool) -> Iterator[str]:
    name = ROLE_NAMES[line.role]
    if fills_hosts:
        npus = "the given NPUs" if line.devices else "NPUs that yrnode assigns"
        yield f"{name}: the command is for one rank; each host runs {shape.ranks} with the same settings, on {npus}"
    elif line.ranks_per_host not in (0, shape.ranks):
        yield f"{name}: to fit the hosts evenly, the ranks per host are {shape.ranks}, not {line.ranks_per_host}"
    if is_headless and line.rank_env and shape.ranks > 1:
        yield f"{name}: the model has no experts, so all ranks of a host get the variables of its first one"


def _name_groups(line: ServeLine, count: int, nodes: Collection[str]) -> list[str]:
    stem = ROLE_NAMES[line.role]
    names = [stem] if line.has_role and count == 1 else [f"{stem}{n + 1}" for n in range(count)]
    # Hosts are often named after their role, and a group cannot have the name of a node.
    return [f"group-{name}" for name in names] if any(name in nodes for name in names) else names
