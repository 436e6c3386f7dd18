"""A group of components on several nodes: its record, which all nodes share, and the phase that each node reports.

ARCHITECTURE.md and `policy/group/decision.py` show how a group restarts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from yrnode.model.blocks import BlockKind, SpoiledBlocks
from yrnode.model.cause import Cause
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.formats import OpenEnum
from yrnode.model.incident import FaultReport, Incident, NodeTime
from yrnode.model.limits import Count, Delay, Name, Port, Text, WallTime, truncate_fields
from yrnode.model.revision import RolloutState
from yrnode.model.start_history import StartHistory


class GroupKind(str, Enum):
    SERVING = "serving"  # ranks: if one fails, all restart
    CACHE = "cache"  # datasystem workers: each restarts alone, and all together if their ring is lost


class GroupState(str, Enum):
    STOPPING = "stopping"  # all members stop, and all nodes remove leftovers
    RUNNING = "running"  # every member may start once
    FAILED = "failed"  # stopped until an operator restarts the group

    @property
    def order(self) -> int:
        return list(GroupState).index(self)


@dataclass(frozen=True)
class GroupRecord:
    """The present generation of a group. The record in etcd counts, and each node saves the latest that it has read.

    A new field needs a default, and is kept by a restart unless `begin_next_generation` resets it.
    """

    generation: Count
    state: GroupState
    cause: Cause
    failures: Count = 0
    """Consecutive failures."""
    backoff_s: Delay = 0.0
    """The delay between reading this record and starting the group."""
    rpc_port: Port | None = None
    """The data-parallel port of this generation, if the cluster file has none."""
    etcd_data_id: Name = ""
    """The ID of etcd's data at the start of the cache."""
    etcd_nodes: tuple[Name, ...] = ()
    """`etcd.nodes` at the last start, in the record of the cache. A record that 0.1.0 has stored has none."""
    coordinators: Mapping[Name, Text] = field(default_factory=dict, hash=False)
    """In the record of a cache that has coordinators: their addresses at the last start, by node."""
    replacements: Count = 0
    """How many replacements of nodes there had been at the last start."""
    nodes: tuple[Name, ...] = ()
    """The nodes that may run this generation or an earlier one."""
    rollout: RolloutState = field(default_factory=RolloutState)
    written_by: Name = ""
    written_at: WallTime = 0.0
    longest_stall_s: Delay = 0.0
    """The longest time without progress that a restart has ended (`policy/ranks/stall_limit.py`)."""
    began_at: NodeTime | None = None
    """The beginning of the generation."""
    incident: Incident | None = None
    """The open incident, which stays until the group serves again."""
    recovery: EngineRecovery = field(default_factory=EngineRecovery)
    """The recovery of a running generation inside its engines."""
    left_blocks: tuple[BlockKind, ...] = ()
    """What its earlier generations may have left in the external cache."""
    longest_start_s: Delay = 0.0
    """The longest limit at which a start was still working (`policy/components/start_limit.py`)."""
    started_at: WallTime = 0.0
    """When its members were allowed to start."""
    collapsed_generation: Count = 0
    """The number of its latest collapse, as in `SpoiledBlocks`, or 0 (`policy/ranks/cache_epochs.py`)."""
    collapsed_node: Name = ""
    """The node that has found that collapse, until the group has passed its probes or starts again."""
    spoiled_blocks: tuple[SpoiledBlocks, ...] = ()
    """Those of each model that it has run, and those that removed groups have left for its model."""

    @property
    def needs_reports(self) -> bool:
        """Whether the culprit of its incident is not final yet."""
        return self.incident is not None and not self.incident.is_final

    def begin_next_generation(self, state: GroupState, cause: Cause) -> GroupRecord:
        """Return the record that follows a restart or a failure.

        Every field is kept unless it is reset here.
        """
        return replace(
            self,
            generation=self.generation + 1,
            state=state,
            cause=cause,
            backoff_s=0.0,
            rpc_port=None,
            etcd_data_id="",
            written_by="",
            written_at=0.0,
            began_at=None,
            recovery=EngineRecovery(),
            started_at=0.0,
        )

    def has_same_state(self, other: GroupRecord) -> bool:
        """Whether the group has neither restarted nor started between the two records."""
        return (self.generation, self.state) == (other.generation, other.state)

    @property
    def order(self) -> tuple[int, ...]:
        """A key by which later records are greater. Only an etcd that has lost data has a smaller one than before."""
        return self.generation, self.state.order, self.recovery.step, self.collapsed_generation


class Phase(OpenEnum):
    """One node's progress within a generation of a group."""

    STOPPED = "stopped"  # an operator keeps this node's members stopped
    STOPPING = "stopping"
    CLEAN = "clean"  # no process of an earlier generation is left; saved to disk before it is published
    STARTING = "starting"
    READY = "ready"
    FAILED = "failed"


@dataclass(frozen=True)
class PhaseReport:
    """The phase that a node has published. `detail`: what it waits for. `ended`: how the last generation ended
    there, while the record needs reports. `awaits_probes`, `fails_probes`: of the checks `answers` and `handoff`,
    until the revision is the good one; a withheld restart also counts as failing.
    `is_stuck`: see `policy/ranks/stuck_starts.py`.
    `is_working`: a starting member computes. `is_progressing`: a member has lately made progress in its start.
    `history`: until the node is ready, to explain a failed start.
    `holds_up_group`: the ranks of the other nodes wait for a long load or save on this one, which advances.
    `lacks_first_probes`: a rank has not passed `answers` yet. `passed_despite`: the groups since whose collapse its
    ranks have passed that check. Both are for `policy/ranks/collapses.py`."""

    generation: Count
    phase: Phase
    revision: Name = ""
    detail: Text = ""
    rpc_port: Port | None = None
    ended: tuple[FaultReport, ...] = ()
    awaits_probes: bool = False
    fails_probes: bool = False
    is_stuck: bool = False
    is_working: bool = False
    history: StartHistory | None = None
    holds_up_group: bool = False
    lacks_first_probes: bool = False
    passed_despite: tuple[Name, ...] = ()
    uses_coordinator: bool = False
    """The datasystem of this node's worker needs a coordinator."""
    searches_logs: bool = False
    """The log of a rank that has stopped may still show an exception."""
    is_progressing: bool = False

    def __post_init__(self) -> None:
        truncate_fields(self, "detail")


class GroupOperation(str, Enum):
    SAVE_RECORD = "save-record"  # save the record from etcd to disk, before it is acted on
    RESTORE_RECORD = "restore-record"  # write this node's record to etcd, which has an older one or none
    RESTART = "restart"  # begin the next generation, in state stopping
    FAIL = "fail"  # begin the next generation, in state failed
    START = "start"  # change the state from stopping to running
    RECOVER = "recover"  # write the next step of a recovery inside the engines
    RESET_FAILURES = "reset-failures"  # set the failure count to 0
    ASSIGN_REVISION = "assign-revision"  # write the current revision into a record that has none
    UPDATE_NODES = "update-nodes"  # record the nodes that have joined or left the cache
    RECORD_COLLAPSE = "record-collapse"  # record that the model has collapsed, or that its collapse is over
    MARK_GOOD = "mark-good"  # record that the running revision has served, or is the one to roll back to
    OPEN_INCIDENT = "open-incident"  # add an incident to the record of a planned restart that takes too long
    CORRECT_INCIDENT = "correct-incident"  # add a cause that was found after the incident had become final
    CLOSE_INCIDENT = "close-incident"  # remove the incident from the record
    PUBLISH_PHASE = "publish-phase"
