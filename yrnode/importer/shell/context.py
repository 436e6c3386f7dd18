"""The run of one script that the operator starts: the present shell, and everything that was found so far."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ScriptLine
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.shell import options
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.script_files import GivenScripts
from yrnode.importer.shell.state import COMPUTED, NO_DOUBTS, Doubt, Doubts, ExitStatus, ShellState

UNKNOWN_OUTPUT = partial_values.mark_unknown(partial_values.OUTPUT, "…")
_MAX_PATH = 1024
_UNDECIDED = (
    "its result is not known before the script runs; check the cluster file, or keep only the lines that apply"
)


class ShellJump(Exception):
    """A jump by `exit`, `return`, `break` or `continue`."""

    def __init__(self, command: str, status: ExitStatus, source: ScriptLine, levels: int = 1) -> None:
        self.command = command
        self.status = status
        self.source = source
        self.levels = levels


class FoundProcess(NamedTuple):
    process: StartedProcess
    doubts: Doubts
    in_background: bool
    comment: str

    @property
    def identity(self) -> object:
        """A value that is equal for two runs of one command with the same result."""
        process = self.process
        return process.source, process.origin, process.address, process.argv, frozenset(process.env.items())


class Findings(NamedTuple):
    """The results of a run that depend on the branches that are taken."""

    processes: list[FoundProcess]
    unread: list[Doubt]
    output: list[tuple[str, Doubts]]


@dataclass
class RunContext:
    scripts: GivenScripts
    budget: StepBudget
    state: ShellState
    origin: ScriptLine
    findings: Findings = field(default_factory=lambda: Findings([], [], []))
    dropped: dict[Doubt, None] = field(default_factory=dict)
    source: ScriptLine = ScriptLine("", 0)  # noqa: RUF009  a tuple
    text: str = ""
    """The present command."""
    doubts: Doubts = NO_DOUBTS
    """The doubts about the values that the present command has read."""
    unknown_parts: dict[str, Doubt] = field(default_factory=dict)
    commands: dict[str, str] = field(default_factory=dict)
    """The commands that `env_from` can run, by the variables that get their outputs."""
    local_paths: dict[str, Doubt] = field(default_factory=dict)
    """Paths that follow from where the script is on this host."""
    used: set[str] = field(default_factory=set)
    called: set[str] = field(default_factory=set)
    """Given files that were run or sourced."""
    containers: dict[tuple[str, str], ShellState] = field(default_factory=dict)
    """The shell with which each container was started, by its node and name."""

    def begin_command(self, source: ScriptLine, text: str) -> None:
        self.source = self.budget.source = source
        self.text = text
        self.doubts = NO_DOUBTS

    def drop(self, reason: str, text: str = "") -> None:
        self.dropped[Doubt(self.source, text or self.text, reason)] = None

    def report_unread(self, reason: str, text: str = "") -> None:
        self.findings.unread.append(Doubt(self.source, text or self.text, reason))
        # A command that is not followed may print anything.
        self.write(UNKNOWN_OUTPUT)

    def add_doubt(self, text: str, reason: str) -> None:
        self.doubts |= {Doubt(self.source, text, reason)}

    def mark_unknown(self, text: str, reason: str, variable: str = "") -> str:
        """Return an unknown part that stands for this text of the script. `variable`: its key in `commands`."""
        mark = partial_values.mark_output(text, variable)
        self.unknown_parts[mark] = Doubt(self.source, text, reason)
        return mark

    def mark_local(self, path: str, text: str) -> str:
        reason = f"read as {path}, from where the script is now; check that the nodes have this path"
        self.local_paths.setdefault(path, Doubt(self.source, text, reason))
        return path

    def is_local(self, path: str) -> bool:
        """Whether the path is, or is inside, one that follows from where the script is."""
        path = path[:_MAX_PATH]
        folders = (path[:at] for at, char in enumerate(f"{path}/") if char == "/")
        return (path == "/" and path in self.local_paths) or any(folder in self.local_paths for folder in folders)

    def read_directory(self, text: str) -> str:
        state = self.state
        is_written = state.changed_directory.startswith(("/", partial_values.UNKNOWN_START))
        return state.directory if is_written else self.mark_local(state.directory, text)

    def write(self, text: str) -> None:
        self.budget.spend_chars(len(text))
        self.findings.output.append((text, self.doubts.union(self.state.assumptions)))

    def compute_status(self, code: int) -> ExitStatus:
        """Return the status of a command whose result follows from its words."""
        doubts = self.doubts.difference(self.state.assumptions)
        return ExitStatus(code, doubts, COMPUTED if doubts else "")

    def guess_status(self, basis: str = "", code: int = 0) -> ExitStatus:
        return ExitStatus(code, frozenset({Doubt(self.source, self.text, _UNDECIDED)}), basis)

    @contextmanager
    def assume(self, doubts: Doubts) -> Iterator[None]:
        """Let everything in the block depend on these doubts."""
        added = doubts.difference(self.state.assumptions)
        self.state.assumptions = {**self.state.assumptions, **dict.fromkeys(added, "")}
        try:
            yield
        finally:
            self.state.assumptions = {d: jump for d, jump in self.state.assumptions.items() if d not in added}

    def copy_state(self) -> ShellState:
        self.budget.spend(1 + (len(self.state.variables) + len(self.state.assumptions)) / 100)
        return self.state.copy()

    def apply_options(self, state: ShellState, given: Mapping[str, bool]) -> None:
        """Apply `-a`, and report other options that have an effect.

        `given`: whether each option of the shell is switched on.
        """
        state.exports_all = given.get("a", state.exports_all)
        if any(map(options.has_effect, given.keys() - {"a"})):
            self.report_unread(options.NOT_FOLLOWED)

    def start_child(self, script: str, arguments: tuple[str, ...]) -> ShellState:
        self.budget.spend(5 + (len(self.state.variables) + len(self.state.functions)) / 5)
        return self.state.start_child(script, arguments)

    def list_skips(self, before: Mapping[Doubt, str], *commands: str) -> Doubts:
        """List the new doubts about whether one of these commands has skipped the present line."""
        return frozenset(d for d, jump in self.state.assumptions.items() if jump in commands and d not in before)

    def end_skips(self, before: Mapping[Doubt, str], *commands: str) -> Doubts:
        """Remove and return the doubts of `list_skips`, at the line to which the commands would have jumped."""
        skips = self.list_skips(before, *commands)
        if skips:
            self.state.assumptions = {d: jump for d, jump in self.state.assumptions.items() if d not in skips}
        return skips

    def mark_background(self, first: int) -> None:
        """Mark the last process as running in the background, if its position is `first` or later."""
        processes = self.findings.processes
        if len(processes) > first:
            processes[-1] = processes[-1]._replace(process=replace(processes[-1].process, in_background=True))

    def run_shell(self, state: ShellState, run: Callable[[], ExitStatus]) -> ExitStatus:
        """Call `run` in a child shell with this state, and return its status. An `exit` ends only that shell."""
        parent = self.state
        self.state = state
        try:
            status = run()
        except ShellJump as jump:
            status = jump.status
        finally:
            child, self.state = self.state, parent
        skipping = frozenset(child.assumptions).difference(parent.assumptions)
        return ExitStatus(status.code, status.doubts | skipping) if skipping else status

    def capture(self, run: Callable[[], ExitStatus]) -> tuple[ExitStatus, str, Doubts]:
        """Call `run`, and return its status, its captured output and the doubts about that output."""
        start = len(self.findings.output)
        try:
            status = run()
            output = self.findings.output[start:]
        finally:
            del self.findings.output[start:]
        self.budget.spend_chars(sum(len(text) for text, _ in output))
        return status, "".join(text for text, _ in output), NO_DOUBTS.union(*(doubts for _, doubts in output))
