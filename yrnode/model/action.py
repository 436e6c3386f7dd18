"""What a decision requests from the node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

from yrnode.model.cause import Cause
from yrnode.model.cluster import ClusterOperation, OperatorRequest
from yrnode.model.group import GroupOperation, GroupRecord, PhaseReport
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.revision import RolloutOperation, RolloutState
from yrnode.model.versions import ClusterVersion

Operation = ComponentOperation | GroupOperation | ClusterOperation | RolloutOperation
Catch = Callable[[str], AbstractContextManager[object]]
"""Returns a context for the named step, which may catch its error so that the following steps still run."""


@dataclass(frozen=True)
class Action:
    """One operation on a component, a group or a key in etcd, and its cause.

    `delay_s`: the time until the next attempt. `failure_count`: of the component, after a failure. `record`: the
    group record to save or write. `coupled_records`: records of other groups that are written in the same
    transaction. `phase_report`, `request`, `rollout`, `version`: what is saved or published.
    """

    operation: Operation
    target: str
    cause: Cause
    delay_s: float = 0.0
    record: GroupRecord | None = None
    coupled_records: Mapping[str, GroupRecord] = field(default_factory=dict)
    phase_report: PhaseReport | None = None
    request: OperatorRequest | None = None
    failure_count: int = 0
    rollout: RolloutState | None = None
    version: ClusterVersion | None = None
