"""Select the prefill servers that can take part in the test of a decode rank now."""

from __future__ import annotations

import time

from yrnode.checks.completion import ModelServer
from yrnode.components.decode_ranks import list_prefill_backends
from yrnode.components.vllm import create_model_server
from yrnode.config.cluster import Cluster
from yrnode.model.routing import Desired
from yrnode.node.state import NodeState
from yrnode.policy.backends import evaluate_backends


def list_ready_prefill_servers(node_state: NodeState, cluster: Cluster, group: str) -> list[ModelServer]:
    """Those that a router would use. `cluster`: each group as in the revision that it runs."""
    backends = list_prefill_backends(cluster, group)
    desired = evaluate_backends(backends, node_state.create_snapshot(time.monotonic()))
    return [create_model_server(cluster, b) for b in backends if desired[b.url].state is not Desired.ABSENT]
