"""List the processes that scripts would start. No script is executed.

The operator is assumed to run each given script once, in its folder and without arguments, unless another given
script calls or sources it.
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NoReturn

from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNote, ImportNotes, NoteList, ScriptLine
from yrnode.importer.model.started_process import ADDRESS_VARIABLES, RankLaunch, StartedProcess
from yrnode.importer.shell import deploy_env, launch_online_dp
from yrnode.importer.shell.context import FoundProcess, RunContext
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.script_files import GIVE_SCRIPTS, GivenScript, GivenScripts, may_start_component
from yrnode.importer.shell.script_run import list_unused_variables, run_script
from yrnode.importer.shell.state import Doubt, ShellState
from yrnode.model.errors import UsageError

_NO_CALLER = "no server.sh or other script gives it arguments; import that too, from the same directory"
_OWN_LAUNCHER = "not read; it is assumed to be that of vllm-ascend, unchanged"
_SHARED_ADDRESS = "several nodes run this template, so each gets its own address"
_STARTS_NOTHING = "starts neither etcd, a worker, vLLM nor another program"
_MAY_BE_NEEDED = f"{_STARTS_NOTHING}; if it needs arguments or sets up others, import a script that calls it too"


@dataclass
class _Launch:
    caller: FoundProcess
    ranks: RankLaunch
    template: GivenScript
    address: str
    runs: list[RunContext] = field(default_factory=list)
    """The runs of the template, one for each rank."""


@dataclass
class _Entry:
    """A script that the operator runs. Its notes do not count if another script turns out to call it."""

    run: RunContext
    notes: ImportNotes = field(default_factory=ImportNotes)
    started: list[FoundProcess | _Launch] = field(default_factory=list)


def list_started_processes(
    files: Sequence[str], notes: ImportNotes, deployment: str | None = None
) -> list[StartedProcess]:
    """List the processes in the order of the files. Raises UsageError for an invalid file, or if nothing starts.

    A script that fails gets a note, if another one starts vLLM.

    `deployment`: which one to take from deploy_env.sh.
    """
    scripts = []
    for file in files:
        if os.path.basename(file) == launch_online_dp.LAUNCHER:
            notes.unresolved.add(ScriptLine(file, 0), "", _OWN_LAUNCHER)
        else:
            scripts.append(file)
    budget = StepBudget()
    return _clear_shared_addresses(_Reader(GivenScripts(scripts, budget, notes), budget, notes).read(deployment))


def _clear_shared_addresses(processes: list[StartedProcess]) -> list[StartedProcess]:
    """Remove the address that processes have from their folder, if they differ in HCCL_IF_IP.

    Such a folder holds the scripts of several nodes, whatever its name.
    """
    stated = defaultdict(set)
    for process in processes:
        if (own := process.env.get("HCCL_IF_IP")) and partial_values.is_known(own):
            stated[process.address].add(own)
    return [replace(process, address="") if len(stated[process.address]) > 1 else process for process in processes]


class _Reader:
    def __init__(self, scripts: GivenScripts, budget: StepBudget, notes: ImportNotes) -> None:
        self._scripts = scripts
        self._budget = budget
        self._notes = notes
        self._templates = launch_online_dp.RankTemplates(scripts)
        self._called: set[str] = set()
        self._dropped: dict[Doubt, None] = {}
        self._unread: dict[Doubt, None] = {}
        self._formatted: dict[Doubt, ImportNote] = {}
        self._failures = {file: str(script.error) for file, script in scripts.items() if script.error}
        """The reason why a script starts nothing, by file."""

    def read(self, deployment: str | None) -> list[StartedProcess]:
        entries = self._run_entries()
        self._run_templates([item for entry in entries for item in entry.started if isinstance(item, _Launch)])
        processes = []
        for entry in entries:
            if entry.run.origin.file not in self._called:
                processes += self._list_processes(entry, deployment)
        self._notes.dropped.extend(dict.fromkeys(map(self._format, self._dropped)))
        self._notes.not_read.extend(dict.fromkeys(map(self._format, self._unread)))
        if self._failures and all(process.serve_arguments is None for process in processes):
            self._raise_failure()
        if not processes:
            problem = f"{next(iter(self._scripts))}: {_STARTS_NOTHING}" if self._scripts else "no script is given"
            raise UsageError(str(next(iter(self._notes.not_read), f"{problem}; {GIVE_SCRIPTS}")))
        return processes

    def _raise_failure(self) -> NoReturn:
        """Report the failure that most likely explains why no script starts vLLM."""
        file = max(self._failures, key=lambda file: may_start_component(self._scripts[file].code))
        raise UsageError(self._failures[file])

    def _run_entries(self) -> list[_Entry]:
        """Follow the scripts that no other one calls. Those that are probably called are tried last."""
        scripts = self._scripts
        mentioned: set[str] = set()
        for script in scripts.values():
            mentioned |= set(re.findall(r"[\w.-]+", script.code)) - {os.path.basename(script.file)}

        def may_be_called(script: GivenScript) -> tuple[bool, bool]:
            return os.path.basename(script.file) in mentioned, launch_online_dp.is_template(script)

        entries = {}
        for script in sorted(scripts.values(), key=may_be_called):
            if script.file not in self._called:
                state = ShellState(script.file, os.path.dirname(os.path.abspath(script.file)), script.address)
                run = run_script(scripts, self._budget, state, ScriptLine(script.file, 0))
                self._called |= run.called - {script.file}
                entries[script.file] = self._find_launches(run)
        return [entries[file] for file in scripts if file not in self._called]

    def _find_launches(self, run: RunContext) -> _Entry:
        entry = _Entry(run)
        processes = run.findings.processes
        launch_count = sum(launch_online_dp.find_launcher(found.process.argv) is not None for found in processes)
        for found in processes:
            process = found.process
            if process.serve_arguments is not None and any(map(partial_values.has_parameters, process.argv)):
                entry.notes.not_read.add(process.source, "vllm serve with parameters", _NO_CALLER)
            elif launch_online_dp.find_launcher(process.argv) is None:
                entry.started.append(found)
            elif template := self._templates.find(process, found.comment, entry.notes):
                self._called |= {template.file} - {process.origin.file}
                if ranks := launch_online_dp.parse_rank_launch(process, entry.notes):
                    address = launch_online_dp.find_node_address(process, found.comment, ranks, launch_count > 1)
                    entry.started.append(_Launch(found, ranks, template, address))
        return entry

    def _run_templates(self, launches: Sequence[_Launch]) -> None:
        nodes = defaultdict(set)
        for launch in launches:
            nodes[launch.template.file].add(launch.address or launch.ranks.source)
        for launch in launches:
            # A template that several nodes run has the address of at most one of them.
            shared = ADDRESS_VARIABLES if len(nodes[launch.template.file]) > 1 else ()
            for state in launch_online_dp.build_rank_shells(launch.caller.process, launch.ranks, launch.template):
                state.address = launch.address
                state.fixed = dict.fromkeys(shared, launch.address or partial_values.OWN_ADDRESS)
                self._budget.spend(len(state.variables) / 100 + launch.ranks.rank_width / 20)
                launch.runs.append(run_script(self._scripts, self._budget, state, launch.ranks.source))
                self._called |= launch.runs[-1].called

    def _list_processes(self, entry: _Entry, deployment: str | None) -> list[StartedProcess]:
        context = entry.run
        processes = []
        if deploy_env.is_deploy_env(context.state, [found.process for found in context.findings.processes]):
            processes += deploy_env.list_tool_processes(context.state, deployment, self._notes)
            context.used.update(context.state.variables)
            context.findings.unread.extend(_list_variable_doubts(context))
        elif not context.findings.processes and context.findings.unread:
            self._failures[context.origin.file] = str(self._format(context.findings.unread[0]))
            self._unread |= dict.fromkeys(context.findings.unread)
            return []
        elif not context.findings.processes:
            if _may_be_needed(context):
                self._notes.not_read.add(context.origin, "", _MAY_BE_NEEDED)
            elif context.origin.file not in self._failures:
                self._notes.dropped.add(context.origin, "", _STARTS_NOTHING)
            return []
        self._notes.not_read.extend(entry.notes.not_read)
        self._collect_notes(context)
        for item in entry.started:
            for found in self._list_ranks(item) if isinstance(item, _Launch) else [item]:
                processes.append(replace(found.process, unread_parts=tuple(map(self._format, sorted(found.doubts)))))
        return processes

    def _list_ranks(self, launch: _Launch) -> Iterator[FoundProcess]:
        caller = launch.caller
        for run in launch.runs:
            self._collect_notes(run)
            state = run.state
            for name in state.fixed.keys() & state.variables.keys():
                self._dropped[Doubt(state.get(name).source, name, _SHARED_ADDRESS)] = None
            if not run.findings.processes:
                self._unread[Doubt(launch.ranks.source, launch.template.file, "it starts nothing for a rank")] = None
            for found in run.findings.processes:
                wrappers = caller.process.wrappers + found.process.wrappers
                process = replace(found.process, launch=launch.ranks, wrappers=wrappers)
                yield found._replace(process=process, doubts=found.doubts | caller.doubts)

    def _collect_notes(self, context: RunContext) -> None:
        self._dropped |= context.dropped | dict.fromkeys(list_unused_variables(context))
        self._unread |= dict.fromkeys(context.findings.unread)

    def _format(self, doubt: Doubt) -> ImportNote:
        if doubt not in self._formatted:
            self._budget.spend(5 + len(doubt.text) / 10)
            notes = NoteList()
            notes.add(*doubt)
            self._formatted[doubt] = notes[0]
        return self._formatted[doubt]


def _may_be_needed(context: RunContext) -> bool:
    """Whether a script that starts nothing could do so with arguments, or may be sourced by hand before others."""
    state = context.state
    has_arguments = any(name in ("@", "*", "#") or (name.isdecimal() and name != "0") for name in context.used)
    exports = any(variable.exported or variable.removed for variable in state.variables.values())
    return has_arguments or exports or bool(state.sourced or context.called)


def _list_variable_doubts(context: RunContext) -> Iterator[Doubt]:
    for variable in context.state.variables.values():
        values = [variable.value] if isinstance(variable.value, str) else (variable.value or {}).values()
        yield from variable.doubts
        yield from filter(None, map(context.unknown_parts.get, partial_values.list_unknown_parts(" ".join(values))))
