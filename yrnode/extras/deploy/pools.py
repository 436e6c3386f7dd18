"""Divide the hosts into groups: replicas, or groups for prefill and for decode."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from yrnode.extras.deploy.on_host.survey import Survey
from yrnode.extras.deploy.serve_line import ROLE_NAMES, ServeLine
from yrnode.extras.deploy.shape import Shape, choose_shape


@dataclass(frozen=True)
class Pool:
    """The equal groups that run one `vllm serve` line. `groups`: the hosts of each."""

    line: ServeLine
    shape: Shape
    groups: Mapping[str, Sequence[str]]

    @property
    def name(self) -> str:
        return ROLE_NAMES[self.line.role]

    @property
    def first_group(self) -> str:
        return next(iter(self.groups))


def form_pools(
    surveys: Mapping[str, Survey], lines: Sequence[ServeLine], prefill: Sequence[str], spares: Sequence[str]
) -> list[Pool]:
    """Form as many groups for each line as fit its hosts. If all hosts prefill, they also decode."""
    others = [host for host in surveys if host not in prefill and host not in spares] or prefill
    pools = []
    for line in lines:
        hosts = prefill if line.role == "producer" else others
        shape = choose_shape([surveys[host] for host in hosts], line)
        names = _name_groups(line, len(hosts) // shape.hosts, surveys)
        groups = {name: hosts[n * shape.hosts :][: shape.hosts] for n, name in enumerate(names)}
        pools.append(Pool(line, shape, groups))
    return pools


def _name_groups(line: ServeLine, count: int, nodes: Collection[str]) -> list[str]:
    stem = ROLE_NAMES[line.role]
    names = [stem] if line.has_role and count == 1 else [f"{stem}{n + 1}" for n in range(count)]
    # Hosts are often named after their role, and a group cannot have the name of a node.
    return [f"group-{name}" for name in names] if any(name in nodes for name in names) else names
