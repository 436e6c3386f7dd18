"""Connect the check of the relay to this node's state."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.model.cause import Cause, Reason
from yrnode.model.incident import DeadlyRequest
from yrnode.model.layout import RELAY
from yrnode.model.snapshot import Failure
from yrnode.model.traffic import sum_relay_counts
from yrnode.node.findings import record_findings
from yrnode.node.state import NodeState
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.relay.messages import RelayClusterState, RelayReport
from yrnode.store import codec
from yrnode.telemetry.events import EventLog

MAX_PUBLISHED = 16


@dataclass(frozen=True)
class RelayLink:
    state: NodeState
    events: EventLog

    def build_relay_state(self) -> RelayClusterState:
        return build_relay_state(self.state.create_snapshot(time.monotonic()))

    def record_reports(self, reports: Sequence[RelayReport]) -> None:
        """Those of all processes. There are none after the end of the relay."""
        state = self.state
        state.relay_counts = sum_relay_counts([report["counts"] for report in reports]) if reports else None
        found = [codec.load_record(DeadlyRequest, each) for report in reports for each in report["convictions"]]
        if (requests := tuple(found[-MAX_PUBLISHED:])) != state.deadly_requests:
            state.deadly_requests = requests
            problems = {request.fingerprint: Failure(time.monotonic(), _explain(request)) for request in requests}
            record_findings(state, self.events, "relay", problems)
            state.wake.set()


def _explain(request: DeadlyRequest) -> Cause:
    detail = f"it has crashed the engine repeatedly, last in {request.incident or 'an incident'}"
    return Cause(Reason.DEADLY_REQUEST, f"refuses request {request}", detail, RELAY)
