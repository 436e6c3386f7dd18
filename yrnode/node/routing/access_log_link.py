"""Give this node's relay the settings of its access log, and record the lines that it has dropped."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.config.cluster import Cluster
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.policy.components.routers import get_entrance
from yrnode.relay.protocol.messages import AccessLogSettings, RelayReport
from yrnode.util.failure_counts import DROPS


def build_log_settings(cluster: Cluster, snapshot: Snapshot) -> AccessLogSettings:
    directory = snapshot.components[get_entrance(snapshot)].spec.access_log_dir
    if cluster.router is None or directory is None:
        return AccessLogSettings(directory="", max_bytes=0)
    return AccessLogSettings(directory=str(directory), max_bytes=cluster.router.access_log_size)


def record_dropped_lines(state: NodeState, reports: Sequence[RelayReport]) -> None:
    """Record the lines that the relay has dropped.

    Only those that the disk has not taken are a problem, because an operator cannot fix a flood.
    """
    drops = [report["dropped_lines"] for report in reports if "dropped_lines" in report]
    counts = {"flood": sum(each["flood"] for each in drops), "disk": sum(each["disk"] for each in drops)}
    new_lines = counts["disk"] - state.dropped_access_lines.get("disk", counts["disk"])
    if new_lines > 0:
        DROPS.add("lines of the access log", max(each["error"] for each in drops), new_lines)
    state.dropped_access_lines = counts if drops else {}
