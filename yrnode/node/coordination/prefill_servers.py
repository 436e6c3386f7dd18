"""Select the servers that can take part in the test of another rank now."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends
from yrnode.model.routing import Backend, Desired
from yrnode.node.state import NodeState
from yrnode.policy.ranks.rank_faults import has_sleeping_rank
from yrnode.policy.routing.backends import evaluate_backends
from yrnode.policy.routing.stage_pairs import may_pair, pair_stages
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group, list_prefill_backends
from yrnode.programs.vllm.spec.rank_spec import create_model_server


def list_ready_prefill_servers(node_state: NodeState, cluster: Cluster, group: str) -> list[ModelServer]:
    """Return the prefill servers that a router would use for the group.

    `cluster`: each group as in the revision that it runs.
    """
    backends = list_prefill_backends(cluster, group)
    paired = pair_stages(node_state.create_snapshot(time.monotonic())).get(group)
    return _select_ready(node_state, cluster, [b for b in backends if paired is None or b.group in paired])


def list_handoff_peers(node_state: NodeState, cluster: Cluster, group: str) -> list[ModelServer]:
    """Return the ready servers of the other role that the relay would use, also while another router still runs."""
    snapshot = node_state.create_snapshot(time.monotonic())
    peers = (peer for peer in snapshot.group_layouts[group].peers if peer in cluster.groups)
    usable = (peer for peer in peers if may_pair(group, peer, snapshot) and not has_sleeping_rank(peer, snapshot))
    backends = [backend for peer in usable for backend in list_group_backends(cluster, peer)]
    desired = evaluate_backends(backends, snapshot)
    return [create_model_server(cluster, b) for b in backends if desired[b.url].state is Desired.PRESENT]


def list_ready_servers(node_state: NodeState, cluster: Cluster, group: str) -> list[ModelServer]:
    """Return the group's own ready servers. A group that was removed has none."""
    if group not in cluster.groups:
        return []
    servers = _select_ready(node_state, cluster, list_group_backends(cluster, group))
    is_decode = is_decode_group(cluster.groups[group])
    return [replace(server, is_decode=is_decode) for server in servers]


def _select_ready(node_state: NodeState, cluster: Cluster, backends: Sequence[Backend]) -> list[ModelServer]:
    desired = evaluate_backends(backends, node_state.create_snapshot(time.monotonic()))
    return [create_model_server(cluster, b) for b in backends if desired[b.url].state is not Desired.ABSENT]
