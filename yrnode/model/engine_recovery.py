"""The recovery of a group inside its engines, by vLLM's fault tolerance. See `policy/ranks/engine_recovery.py`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum

from yrnode.model.cause import Cause
from yrnode.model.check_result import CheckResult
from yrnode.model.incident import NodeTime
from yrnode.model.limits import Count, Name, Port


@dataclass(frozen=True)
class RankLoss:
    """Ranks that a generation has lost together. They stay stopped until the next one."""

    ranks: tuple[Name, ...]
    cause: Cause
    at: NodeTime


@dataclass(frozen=True)
class EngineRecovery:
    """A part of the group record. Each generation begins with the default values.

    Of the generation: `step` counts the changes of this value, `count` the recoveries, and `consecutive` those
    without a stable period. `losses`: the engines have scaled down after the first `recovered_loss_count` of them.
    `vacated_nodes`: have no remaining rank.

    Of the recovery in progress: `cause`. `request_id`: of its attempt; empty until all remaining engines wait for an
    instruction. `store_port`: for the next master, if the attempt replaces the present one.
    """

    step: Count = 0
    count: Count = 0
    consecutive: Count = 0
    losses: tuple[RankLoss, ...] = ()
    recovered_loss_count: Count = 0
    vacated_nodes: tuple[Name, ...] = ()
    cause: Cause | None = None
    request_id: Name = ""
    store_port: Port | None = None

    @property
    def is_active(self) -> bool:
        return self.cause is not None

    @property
    def lost_ranks(self) -> dict[str, Cause]:
        return {rank: loss.cause for loss in self.losses for rank in loss.ranks}

    @property
    def ranks_to_remove(self) -> tuple[str, ...]:
        """The lost ranks that the engines still count as members."""
        return tuple(rank for loss in self.losses[self.recovered_loss_count :] for rank in loss.ranks)

    @property
    def instruction(self) -> str:
        return "scale_down" if self.ranks_to_remove else "retry"

    def list_remaining_nodes(self, nodes: Iterable[str]) -> tuple[str, ...]:
        return tuple(n for n in nodes if n not in self.vacated_nodes) if self.vacated_nodes else tuple(nodes)


class EngineState(str, Enum):
    HEALTHY = "healthy"  # or idle, so that it has not noticed the fault
    DIAGNOSING = "diagnosing"
    UNHEALTHY = "unhealthy"  # waits for an instruction
    RECOVERING = "recovering"  # carries out an instruction
    DEAD = "dead"


@dataclass(frozen=True)
class EngineStatus:
    """What one engine reports. `exception`: its name. `unreachable_ranks`: by number. `error`: why the instruction
    with `request_id` has failed."""

    state: EngineState
    exception: str = ""
    unreachable_ranks: frozenset[int] = frozenset()
    request_id: str = ""
    error: str = ""


@dataclass(frozen=True)
class EnginePoll:
    """The answers of a group's engines to requests that were sent while its record had `record_order`.

    `statuses`: by rank; None without an answer. `keeps_request_id`: the engines run vLLM 0.34 or later; earlier
    versions replace the ID with their own. `can_scale_down`: they also use EPLB.
    Only on the orchestrator: `completion`, the result of a test request after all engines were healthy, and a
    `free_port` of its node. `executing_ranks`: were seen to carry out the present attempt.
    `changed_at`: monotonic seconds.
    """

    record_order: tuple[int, ...] = ()
    statuses: Mapping[str, EngineStatus | None] = field(default_factory=dict)
    can_scale_down: bool = False
    completion: CheckResult | None = None
    free_port: int | None = None
    changed_at: float = field(default=0.0, compare=False)
    executing_ranks: frozenset[str] = frozenset()
    keeps_request_id: bool = False
