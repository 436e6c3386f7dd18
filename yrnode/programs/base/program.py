"""The description of a program: how to run, check and roll out its components."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import CheckSettings, Cluster
from yrnode.model.cause import Cause
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.process.cleanup.inventory import InventoryScope
from yrnode.process.cleanup.leftover import Leftover
from yrnode.process.exit import ProcessExit
from yrnode.programs.base.checks.check_context import Check, CheckContext
from yrnode.programs.base.hooks import HookContext, LifecycleHooks
from yrnode.programs.base.preflight.finding import Checks, Executable, PreflightContext, Stage
from yrnode.programs.base.rollout_rules import RolloutRules
from yrnode.programs.base.spec.host import Host


@dataclass(frozen=True)
class UnexpectedExit:
    """What is known about an instance that has ended by itself."""

    spec: ComponentSpec
    status: ProcessExit
    was_ready: bool
    lines: list[str]
    """The end of its output."""
    pid: int | None = None
    """The ID of its main process."""


@dataclass(frozen=True, kw_only=True)
class CheckDescription:
    """A health check that a program's components can have. The `CheckSpec` of the same name has its values."""

    name: str
    create: Callable[[CheckSpec, CheckContext], Check]
    """Usually the class of the check."""
    passes_if: str
    """The condition for a pass, as the generated documentation shows it."""
    sends_requests: bool = False
    """It sends requests as a client does, so the cluster file can switch it off."""
    off_with: str | None = None
    """Another check of the program. Switching that one off also switches off this one."""
    acts_when_off: bool = False
    """It keeps its mode when it is switched off, because a restart for other checks depends on that."""
    has_stall_timeout: bool = False
    configure: Callable[[CheckSpec, CheckSettings], CheckSpec] = lambda check, _: check
    """Derives further values, after the settings of the cluster file have been applied."""


@dataclass(frozen=True)
class Program:
    """A program that yrnode runs. Each folder of `programs/` defines one in its `program.py`."""

    kind: str
    """The kind of its components. Also the first part of their keys under `checks` in the cluster file."""
    build_specs: Callable[[Host], list[ComponentSpec]]
    """Its components on one node."""
    rollout: RolloutRules
    """What a change of its settings affects."""
    explain_exit: Callable[[UnexpectedExit], Cause]
    checks: tuple[CheckDescription, ...] = ()
    """All that its components can have, on any node."""
    has_inner_ports: Callable[[Cluster, ComponentSpec], bool] = lambda *_: False
    """Whether a component belongs behind the port filter. Its rollout then needs `select_filter_setting`."""
    list_external_hosts: Callable[[ComponentSpec], Iterable[str]] = lambda _: ()
    """The names or addresses of services that a component uses, and that may connect to it. Blocks."""
    list_log_dirs: Callable[[ComponentSpec], list[Path]] = lambda _: []
    """Directories with logs that a component writes and rotates itself."""
    list_newest_logs: Callable[[ComponentSpec], list[Path]] = lambda _: []
    """The files in them that continue its output."""
    list_client_logs: Callable[[ComponentSpec], list[Path]] = lambda _: []
    """The logs of libraries in a component or in its checks, which yrnode has to rotate."""

    list_executables: Callable[[Host], list[Executable]] = lambda _: []
    """What must be installed on a node."""
    list_host_checks: Callable[[Stage], Checks] = lambda _: {}
    """Lists its host checks. A starting daemon calls it too, so slow checks are imported only for their stage."""
    describe_ignored_variables: Callable[[Host, Collection[ComponentSpec]], list[str]] = lambda *_: []
    """Notes of `yrnode check`. They show only names, because a value may be a secret."""
    collect_facts: Callable[[PreflightContext], dict[str, str]] = lambda _: {}
    """What must be the same on all nodes and is not in the cluster file."""
    create_hooks: Callable[[str, HookContext], LifecycleHooks] = LifecycleHooks
    """Creates the hooks for the component of this name."""
    find_leftovers: Callable[[InventoryScope], Iterable[Leftover]] = lambda _: ()
    """Other than the processes, shared memory and `stale_paths` of its instances."""
