"""What a program does at the steps of its components' lives. The runner calls these hooks and knows no program."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from yrnode.config.cluster import Cluster
from yrnode.model.cache_keys import CacheKeys
from yrnode.model.cause import Cause
from yrnode.model.cluster import ClusterState
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.memory import MemoryStatus
from yrnode.model.spec import ComponentSpec
from yrnode.process.instance import Instance
from yrnode.process.instance_output import read_instance_output
from yrnode.process.launch import InstanceOwner
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.telemetry.events import EventLog

_ERROR_LINE = re.compile(
    r"(?:(?!INFO|WARN|DEBUG).){0,120}?(\b(ERROR|FATAL|CRITICAL)\b|\w(Error|Exception): |^E\d{4})"
)
"""A line of a lower level may quote an error."""


class NodeAccess(Protocol):
    """The part of the node's state that hooks may use."""

    components: Mapping[str, ComponentView]
    groups: Mapping[str, GroupView]
    cluster: ClusterState
    cache_keys: CacheKeys | None
    wake: asyncio.Event

    def set_cause(self, name: str, cause: Cause | None) -> None: ...

    def record_memory(self, name: str, memory: MemoryStatus) -> ComponentView: ...


@dataclass(frozen=True)
class HookContext:
    """What the hooks of all components of a node have to work with."""

    node_state: NodeAccess
    cluster: Cluster
    """The cluster, to be read only for the keys that no rollout changes."""
    node: str
    owner: InstanceOwner
    events: EventLog
    shared: dict[type, Any] = field(default_factory=dict)
    """What the hooks of one program share, by its class."""


@dataclass(frozen=True)
class StartCondition:
    """Something that a start waits for."""

    find_blocker: Callable[[], Awaitable[Cause | None]]
    """Repeated until it returns None, or a configuration error."""
    max_delay_s: float = 1.0
    """The longest pause between two attempts."""


class LifecycleHooks:
    """The hooks of one component, in the order of their calls. A program overrides those that it needs."""

    kill_delay_s = 0.0
    """With `must_kill`: the time between SIGTERM and SIGKILL. Without any, no SIGTERM is sent."""

    def __init__(self, name: str, context: HookContext) -> None:
        self._name = name
        self._context = context
        self.argument_values: Mapping[str, str] = {}
        """Replacements for whole arguments, in the start that was prepared last."""

    @property
    def _view(self) -> ComponentView:
        return self._context.node_state.components[self._name]

    def extend_check_context(self, context: CheckContext) -> CheckContext:
        return context

    def list_start_conditions(self) -> Sequence[StartCondition]:
        """List what a start waits for.

        They are awaited in this order, after the leftovers of earlier instances have been removed.
        """
        return ()

    def prepare_files(self) -> None:
        """Prepare the files as the last step before a start, when the component's directories exist.

        Runs in a thread.
        """

    def complete_spec(self, spec: ComponentSpec) -> ComponentSpec:
        """Add the arguments and variables that the steps before the start have chosen."""
        return spec

    def observe_instance(self, instance: Instance) -> None:
        """React to an instance that has been launched or adopted."""

    async def save_state(self) -> None:
        """Save the hooks' own state. Called every few seconds."""

    async def maintain_instance(self, instance: Instance) -> None:
        """Do the periodic work for a running instance. Called every few seconds."""

    async def resume_after_outage(self, instance: Instance) -> None:
        """React to the end of an etcd outage in which leases may have expired."""

    def read_output(self, spec: ComponentSpec, instance: str) -> list[str]:
        """Return the lines that may explain the failure of an instance. Runs in a thread."""
        return read_instance_output(spec.log_file, instance)

    def find_logged_error(self, lines: list[str], of_request: bool) -> str:
        """Return the error that a member of a failed group has logged, or an empty string.

        `of_request`: an error that has ended only a request counts too.
        """
        return ""

    def find_recent_error(self, lines: list[str]) -> str:
        """Return the last error of an instance that still runs, and may have survived it."""
        return next((line.strip() for line in reversed(lines) if _ERROR_LINE.match(line)), "")

    def must_kill(self) -> bool:
        """Whether the instance that is being stopped gets no time to finish its requests."""
        return False

    async def close(self) -> None:
        """Release the hooks' resources when the runner ends. The component may keep running."""
