"""The result of one check of the host, and what the checks have to work with."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.model.blockers import PROTECTIVE, describe_reduction
from yrnode.model.npu import Npu
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.base.spec.host import Host

UNVERIFIED_ON_HARDWARE = "unverified on hardware"
"""Marks what was written from public documents and has not been tested on a real NPU."""


class Severity(str, Enum):
    """How serious a finding is.

    With a blocker, `yrnode check` exits with code 1. Not applicable: there is nothing to check on this host.
    """

    BLOCKER = "blocker"
    WARNING = "warning"
    EXPECTED = "expected"
    """In a trial: something is in use that becomes free when the old deployment stops."""
    OK = "good"
    NOT_APPLICABLE = "not here"


@dataclass(frozen=True)
class Finding:
    """One line of `yrnode check`."""

    name: str
    severity: Severity
    message: str
    needed: str = ""
    """What is needed instead, and why."""
    advice: str = ""
    """The command or value that helps, unless the message already ends with it."""
    blocks_start: bool = False
    """`yrnode run` refuses to start, because the start would certainly fail. Other blockers may be wrong, or only
    reduce cache hits, so only `yrnode check` fails."""
    refused_target: str = ""
    """The rollout target that could start, but must not (`PreflightContext.refuse`)."""
    is_summary: bool = False
    """It states that all is well, so it is left out if a program reports a problem under the same name."""
    component: str = ""
    """The component that cannot start, if the others may run without it."""
    group: str = ""
    """The only group that it concerns."""
    may_fail_start: bool = False
    """It does not keep yrnode from trying a start, but may explain why one has failed."""
    advises_against_cache: bool = False
    """Although it is only a warning, `yrnode init` leaves the external cache out."""
    is_expiring: bool = False
    """Something ends soon, or has ended, by the calendar."""
    is_critical: bool = False
    """A device is failing. That needs an operator even if the node was started despite it."""
    note: str = ""
    """How a blocker can be made a warning, or why it has become one."""
    is_unchecked: bool = False
    """The check was left out or gave no result, so it may have missed a blocker."""
    timed_out: bool = False
    """It gave no result in time."""
    devices: tuple[int, ...] = ()
    """The NPUs that are missing or broken."""
    missing_key: str = ""
    """The key of the cluster file whose program is missing."""
    was_searched: bool = False
    """That key has no path, so the program was searched in PATH."""

    @classmethod
    def summary(cls, name: str, message: str) -> Finding:
        return cls(name, Severity.OK, message, is_summary=True)

    @classmethod
    def ok(cls, name: str, message: str, needed: str = "") -> Finding:
        return cls(name, Severity.OK, message, needed)

    @classmethod
    def not_applicable(cls, name: str, reason: str) -> Finding:
        return cls(name, Severity.NOT_APPLICABLE, reason)

    @classmethod
    def expected(cls, name: str, message: str, needed: str = "") -> Finding:
        return cls(name, Severity.EXPECTED, message, needed)

    @classmethod
    def warning(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.WARNING, message, needed, advice)

    @classmethod
    def blocker(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.BLOCKER, message, needed, advice)

    @classmethod
    def start_blocker(cls, name: str, message: str, needed: str = "", advice: str = "") -> Finding:
        return cls(name, Severity.BLOCKER, message, needed, advice, blocks_start=True)

    def as_warning(self, note: str) -> Finding:
        """Return a blocker as a warning that stops nothing. `note`: the reason."""
        return replace(self, severity=Severity.WARNING, blocks_start=False, note=note)

    def as_unchecked(self, *, timed_out: bool = False) -> Finding:
        return replace(self, is_unchecked=True, timed_out=timed_out)

    @property
    def line(self) -> str:
        """All parts in one line. The advice is last, because it may end with a command to paste."""
        message = f"{self.name}: {self.message} (needed: {self.needed})" if self.needed else self.message
        line = f"{message} ({self.note})" if self.note else message
        return f"{line}; {self.advice}" if self.advice else line


def apply_warn_only(findings: Iterable[Finding], cluster: Cluster) -> list[Finding]:
    """Make warnings of the blockers that `warn_only` names, and add to the others how to do that."""

    def apply(finding: Finding) -> Finding:
        if finding.severity is not Severity.BLOCKER or finding.name in PROTECTIVE:
            return finding
        if finding.name in cluster.warn_only:
            return finding.as_warning(f"only a warning, because warn_only has {finding.name}")
        return replace(finding, note=describe_reduction(finding.name, cluster.warn_only))

    return list(map(apply, findings))


@dataclass(frozen=True)
class DriverReport:
    """The state of a host's NPUs, for checks in a container that has none."""

    devices: list[int]
    """The numbers of the NPUs in /dev."""
    results: dict[str, CommandResult]
    """The results by command line, for the tools that the host has."""


@dataclass(frozen=True)
class PreflightContext:
    """The node that is checked."""

    host: Host
    specs: Sequence[ComponentSpec]
    node_running: bool = False
    """Some of its components run, and may use its ports and memory."""
    root: Path = Path("/")
    """Where /proc and /usr are found."""
    is_trial: bool = False
    """A deployment that yrnode has not started still serves here. No advice may lead to its end."""
    driver: DriverReport | None = None
    record_npus: Callable[[tuple[Npu, ...]], None] | None = None
    """Gets the NPUs that a check has read, so that the driver's tool need not run again to show them."""
    has_served: Callable[[str], bool] = field(default=lambda _: False)
    """Whether a rollout target has been ready with this cluster file. It reads files."""
    find_served: Callable[[str], Cluster | None] = field(default=lambda _: None)
    """Returns the cluster with which a rollout target was last ready. It reads files."""

    def refuse(self, target: str, name: str, message: str, advice: str) -> Finding:
        """Return a blocker for settings with which the target could start, but would do harm.

        It applies to a first start and to a changed file. A file with which the target has served gets a warning and
        a problem in the status instead, because a fault or an upgrade of yrnode must not become an outage.
        """
        refusal = replace(Finding.start_blocker(name, message, advice=advice), refused_target=target)
        if self.has_served(target):
            return refusal.as_warning("only a warning until the file changes, because it has served")
        return refusal

    def select_specs(self, kind: str) -> list[ComponentSpec]:
        return [spec for spec in self.specs if spec.kind == kind]

    def read_host_file(self, path: str) -> str:
        """Return the text of a small file, or an empty string if it cannot be read."""
        return read_text(self.root / path.lstrip("/"))


HostCheck = Callable[[PreflightContext], list[Finding]]
Checks = Mapping[str, HostCheck]
"""Host checks, by the name under which one is reported if it fails or takes too long."""


class Stage(Enum):
    """When a check of the host runs."""

    START = auto()
    """What every start needs. Also for a new revision, and in `yrnode check` unless a daemon runs."""
    QUICK = auto()
    """Only reads files and asks the kernel. At every start, for a new revision, and in `yrnode check`."""
    LAUNCH = auto()
    """Runs a program. At a start that adopts no components, and for a new revision."""
    REVISION = auto()
    """Runs a program. For a new revision, and in `yrnode check`."""
    RESTART = auto()
    """What ranks need to start, and can lose while they serve. Before an operator restarts them."""
    FULL = auto()
    """Only in `yrnode check`."""
    WATCH = auto()
    """Checks of the other stages whose findings come with time. The daemon repeats them."""
    QUERY = auto()
    """Only in `yrnode check`. Starts the Python of a component, which takes long on a busy host."""


@dataclass(frozen=True)
class Executable:
    """A program that must exist before the start."""

    key: str
    """Where the cluster file names it."""
    argv: tuple[str, ...]
    env: Mapping[str, str]
    """Its PATH is searched."""
    must_be_protected: bool = True
    """If root runs it and every user can change it, yrnode does not start."""
    component: str = ""
    """See `Finding.component`."""
