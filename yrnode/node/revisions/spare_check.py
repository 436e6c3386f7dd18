"""Check on a spare whether it could start the components of the other nodes. The call blocks."""

from __future__ import annotations

from dataclasses import replace

from yrnode.config.replacements import exchange_roles, list_distinct_nodes
from yrnode.model.errors import UsageError
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import find_revision_problem
from yrnode.programs.specs import build_specs


def find_spare_problem(renderer: Renderer, current: LoadedRevision) -> str:
    """Return what would certainly prevent a start, or an empty string, also if this node is no spare."""
    if renderer.node not in current.cluster.spares.nodes:
        return ""
    for node in list_distinct_nodes(current.cluster):
        cluster = exchange_roles(current.cluster, node, renderer.node)
        try:
            host = renderer.create_host(replace(current, cluster=cluster), cluster)
            problem = find_revision_problem(PreflightContext(host, build_specs(host), node_running=True), None, ())
        except UsageError as e:
            problem = e.lines[0]
        if problem:
            return f"in place of {node}: {problem}"
    return ""
