"""What the ranks of all nodes must have in common: versions, seeds and model files."""

from __future__ import annotations

import contextlib
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_groups
from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.base.preflight.query import NoResult
from yrnode.programs.vllm.preflight import ascend_versions, model_files, python_packages

MODEL_FACT = "model "
"""The beginning of the names of the models' digests. Nodes of other versions publish the same names."""


def collect_facts(context: PreflightContext) -> dict[str, str]:
    """Collect the facts about the ranks that nodes compare. This runs the ranks' Python."""
    host = context.host
    ranks = context.select_specs("rank")
    # A seed that `apply` has chosen is the same on all nodes, and a node that has only the file does not know it.
    seeded = {name for name, group in host.cluster.groups.items() if group.hash_seed}
    unseeded = [rank for rank in ranks if rank.group not in seeded]
    facts = {
        **ascend_versions.read_ascend_versions(context.root, host.engine_env),
        **{f"{HASH_SEED_VARIABLE} of {rank.group}": rank.env.get(HASH_SEED_VARIABLE, "unset") for rank in unseeded},
        **_compute_model_digests(host.cluster, host.node),
    }
    with contextlib.suppress(NoResult):
        if ranks and (packages := python_packages.read_packages(ranks[0])):
            facts |= {name: version for name, version in packages.versions.items() if version}
    return facts


def _compute_model_digests(cluster: Cluster, node: str) -> dict[str, str]:
    """Return the digest of each group's model on this node, if it is a directory that can be read."""
    digests = {}
    for name, group in list_node_groups(cluster, node).items():
        path = Path(group.model)
        if path.is_absolute() and path.is_dir():
            with contextlib.suppress(OSError):
                digests[f"{MODEL_FACT}of {name}"] = model_files.compute_model_digest(path)
                # Replicas have other names, so they are compared by the directory.
                if sum(other.model == group.model for other in cluster.groups.values()) > 1:
                    digests[f"{MODEL_FACT}in {path}"] = digests[f"{MODEL_FACT}of {name}"]
    return digests
