"""What a decision requests from the node.

Every action has an `operation`, and the `name` of the component, group, node or target that it concerns. An action
that writes to etcd changes nothing on this node until the value is read back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

from yrnode.model.cause import Cause
from yrnode.model.cluster import ClusterOperation, OperatorRequest
from yrnode.model.conditions import Condition
from yrnode.model.group import GroupOperation, GroupRecord, PhaseReport
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.replacement import Replacements
from yrnode.model.revision import RolloutState
from yrnode.model.succession import Succession

Catch = Callable[[str], AbstractContextManager[object]]
"""Returns a context for the named step, which may catch its error so that the following steps still run."""


@dataclass(frozen=True)
class ComponentAction:
    """Change the state of a component of this node."""

    operation: ComponentOperation
    name: str
    cause: Cause
    delay_s: float = 0.0  # until the next attempt
    failure_count: int = 0  # after a failure
    succession: Succession | None = None


@dataclass(frozen=True)
class SaveRecord:
    """Follow a group's record from etcd, and save it to disk."""

    operation = GroupOperation.SAVE_RECORD
    name: str
    record: GroupRecord


@dataclass(frozen=True)
class SaveRollout:
    """Change the revision of etcd or the router on this node, or mark it as good."""

    operation = ClusterOperation.SAVE_ROLLOUT
    name: str
    rollout: RolloutState


@dataclass(frozen=True)
class AcceptRequest:
    """Act on a newer request from etcd, and save it."""

    operation = ClusterOperation.ACCEPT_REQUEST
    name: str
    cause: Cause
    request: OperatorRequest


@dataclass(frozen=True)
class WriteRecords:
    """Write a group's record to etcd, in one transaction with those of the groups that restart with it."""

    operation: GroupOperation
    name: str
    cause: Cause
    record: GroupRecord
    conditions: tuple[Condition, ...]
    coupled_records: Mapping[str, GroupRecord] = field(default_factory=dict)
    deletes_ring: bool = False  # also delete the datasystem's keys

    @property
    def records(self) -> dict[str, GroupRecord]:
        return {self.name: self.record, **self.coupled_records}


@dataclass(frozen=True)
class PublishPhase:
    """Write this node's phase of a group to etcd. No other node writes that key, so it needs no conditions."""

    operation = GroupOperation.PUBLISH_PHASE
    name: str
    report: PhaseReport


@dataclass(frozen=True)
class PublishRequest:
    """Write this node's newer request to etcd."""

    operation = ClusterOperation.PUBLISH_REQUEST
    name: str
    request: OperatorRequest
    conditions: tuple[Condition, ...]


@dataclass(frozen=True)
class RemoveFence:
    """Delete the fence of this node, which runs again."""

    operation = ClusterOperation.REMOVE_FENCE
    name: str
    cause: Cause
    conditions: tuple[Condition, ...]


@dataclass(frozen=True)
class WriteReplacements:
    """Write the replacements of nodes to etcd: with one more, or as they were before etcd lost them."""

    operation = ClusterOperation.WRITE_REPLACEMENTS
    name: str
    replacements: Replacements
    conditions: tuple[Condition, ...]


Write = WriteReplacements | WriteRecords | PublishPhase | PublishRequest | RemoveFence
Action = ComponentAction | SaveRecord | SaveRollout | AcceptRequest | Write
