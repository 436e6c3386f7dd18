"""Find the decode groups whose preempted responses still reach a proxy, which continues them wrongly."""

from __future__ import annotations

from yrnode.model.group import GroupState
from yrnode.model.snapshot import Snapshot
from yrnode.model.versions import FIFTH_VERSION, is_before
from yrnode.policy.cluster.operator_requests import get_group_record


def list_unprotected_groups(snapshot: Snapshot) -> list[str]:
    """List the running groups with the recompute scheduler whose ranks lack `injected/middleware/preemption.py`."""
    layout = snapshot.router_layout
    return [] if layout.is_relay else [name for name in layout.decode if _is_unprotected(name, snapshot)]


def _is_unprotected(name: str, snapshot: Snapshot) -> bool:
    record = get_group_record(name, snapshot)
    if record is None or record.state is not GroupState.RUNNING:
        return False
    rendered = snapshot.revisions.rendered.get(record.rollout.revision)
    if rendered is None or name not in rendered.proxy_hazards.recomputing_groups:
        return False
    return is_before(record.started_as, FIFTH_VERSION)
