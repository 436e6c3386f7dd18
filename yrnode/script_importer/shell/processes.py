"""List the processes that scripts would start. No script is executed.

The operator is assumed to run each given script once, in its folder and without arguments, unless another given
script calls or sources it.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from yrnode.model.errors import UsageError
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ImportNote, ImportNotes, NoteList, ScriptLine
from yrnode.script_importer.model.started_process import ADDRESS_VARIABLES, RankLaunch, StartedProcess
from yrnode.script_importer.shell import deploy_env, launch_online_dp
from yrnode.script_importer.shell.context import FoundProcess, RunContext, ShellJump
from yrnode.script_importer.shell.interpreter import follow_script
from yrnode.script_importer.shell.limits import StepBudget
from yrnode.script_importer.shell.script_files import GIVE_SCRIPTS, GivenScript, GivenScripts, is_host_address
from yrnode.script_importer.shell.state import Doubt, ShellState, ShellVariable

_NO_CALLER = "no server.sh or other script gives it arguments; import that too, from the same directory"
_RESTART = "the same command again, after it has ended; yrnode restarts a component itself"
_TWICE = "started several times with the same words, and read once; give each its own port"
_IN_TURN = "without &, each run starts only after the previous one has ended; they are read as running together"


@dataclass
class _Launch:
    found: FoundProcess
    ranks: RankLaunch
    template: GivenScript
    address: str


@dataclass
class _Run:
    """A script that the operator runs."""

    context: RunContext
    exit: ShellJump | None
    notes: ImportNotes = field(default_factory=ImportNotes)
    """Notes that do not count if another script turns out to call this one."""
    started: list[FoundProcess | _Launch] = field(default_factory=list)


def list_started_processes(
    files: Sequence[str], notes: ImportNotes, deployment: str | None = None
) -> list[StartedProcess]:
    """List the processes in the order of the files. Raises UsageError for a file that is invalid or starts nothing.

    `deployment`: which one to take from deploy_env.sh.
    """
    for file in files:
        if os.path.basename(file) == launch_online_dp.LAUNCHER:
            notes.unresolved.add(
                ScriptLine(file, 0), "", "not read; it is assumed to be that of vllm-ascend, unchanged"
            )
    budget = StepBudget()
    given = [file for file in files if os.path.basename(file) != launch_online_dp.LAUNCHER]
    return _Reader(GivenScripts(given, budget, notes), budget, notes).read(deployment)


class _Reader:
    def __init__(self, scripts: GivenScripts, budget: StepBudget, notes: ImportNotes) -> None:
        self._scripts = scripts
        self._budget = budget
        self._notes = notes
        self._templates = launch_online_dp.RankTemplates(scripts.values())
        self._dropped: dict[Doubt, None] = {}
        self._unread: dict[Doubt, None] = {}
        self._formatted: dict[Doubt, ImportNote] = {}

    def read(self, deployment: str | None) -> list[StartedProcess]:
        runs = self._run_entry_scripts()
        nodes = defaultdict(set)
        for launch in (item for run in runs for item in run.started if isinstance(item, _Launch)):
            nodes[launch.template.file].add(launch.address or launch.ranks.source)
        processes = []
        for run in runs:
            for kind, found in vars(run.notes).items():
                getattr(self._notes, kind).extend(found)
            processes += self._list_tool_processes(run, deployment)
            for item in run.started:
                started = (
                    self._run_template(item, len(nodes[item.template.file]) > 1)
                    if isinstance(item, _Launch)
                    else [item]
                )
                processes += [self._finish(found) for found in started]
        self._notes.dropped.extend(dict.fromkeys(map(self._format, self._dropped)))
        self._notes.not_read.extend(dict.fromkeys(map(self._format, self._unread)))
        if not processes:
            problem = next(iter(self._notes.not_read), None)
            raise UsageError(str(problem or f"none of the files starts a process; {GIVE_SCRIPTS}"))
        return processes

    def _run_entry_scripts(self) -> list[_Run]:
        """Follow the scripts that no other one calls. Those that are probably called are tried last."""
        scripts = self._scripts
        mentioned = Counter(
            word
            for script in scripts.values()
            for word in set(re.findall(r"[\w.-]+", script.code)) - {os.path.basename(script.file)}
        )
        runs = {}
        called: set[str] = set()
        for script in sorted(
            scripts.values(), key=lambda s: (launch_online_dp.is_template(s), os.path.basename(s.file) in mentioned)
        ):
            if script.file not in called:
                state = ShellState(script.file, os.path.dirname(os.path.abspath(script.file)), script.address)
                run = runs[script.file] = self._follow(state, ScriptLine(script.file, 0))
                self._find_launches(run)
                called |= run.context.called - {script.file}
        return [runs[file] for file in scripts if file in runs and file not in called]

    def _follow(self, state: ShellState, origin: ScriptLine) -> _Run:
        context = RunContext(self._scripts, self._budget, state, origin, source=ScriptLine(state.script, 0))
        run = _Run(context, follow_script(context))
        context.findings.output.clear()
        run.started += _remove_repetitions(context)
        return run

    def _find_launches(self, run: _Run) -> None:
        processes, run.started = [item for item in run.started if isinstance(item, FoundProcess)], []
        launches = [found for found in processes if launch_online_dp.find_launcher(found.process.argv) is not None]
        for found in processes:
            process = found.process
            if process.serve_arguments is not None and any(map(partial_values.has_parameters, process.argv)):
                run.notes.not_read.add(process.source, "vllm serve with parameters", _NO_CALLER)
            elif launch_online_dp.find_launcher(process.argv) is None:
                run.started.append(found)
            elif template := self._templates.find(process, found.comment, run.notes):
                run.context.called.add(template.file)
                if ranks := launch_online_dp.parse_rank_launch(process, run.notes):
                    written = launch_online_dp.find_comment_address(found.comment)
                    # Several calls in one file are usually one for each node, wherever the file is.
                    address = (written or process.address) if len(launches) > 1 else (process.address or written)
                    if not address and ranks.first_rank == 0 and is_host_address(ranks.head_address):
                        address = ranks.head_address
                    run.started.append(_Launch(found, ranks, template, address))

    def _run_template(self, launch: _Launch, is_shared: bool) -> list[FoundProcess]:
        """Follow the template for each rank. One that several nodes share has the address of only one of them."""
        caller = launch.found.process
        variables = {name: ShellVariable(removed=True) for name in caller.unset}
        variables |= {
            name: ShellVariable(value, True, caller.variable_lines[name]) for name, value in caller.env.items()
        }
        fixed = dict.fromkeys(ADDRESS_VARIABLES, launch.address or partial_values.OWN_ADDRESS) if is_shared else {}
        started = []
        for local_rank in range(launch.ranks.rank_count):
            self._budget.spend(len(variables) / 100 + launch.ranks.tensor_parallel / 20)
            state = ShellState(
                launch.template.file,
                os.path.abspath(os.path.join(os.path.dirname(caller.origin.file), caller.directory)),
                launch.address,
                changed_directory=caller.directory,
                arguments=launch_online_dp.list_parameters(launch.ranks, local_rank),
                variables=dict(variables),
                fixed=fixed,
                sourced=caller.sourced,
            )
            run = self._follow(state, caller.source)
            self._collect_notes(run.context)
            if not run.started:
                self._unread[Doubt(caller.source, launch.template.file, "it starts nothing for one of the ranks")] = (
                    None
                )
            for found in (item for item in run.started if isinstance(item, FoundProcess)):
                process = replace(
                    found.process, launch=launch.ranks, wrappers=caller.wrappers + found.process.wrappers
                )
                started.append(found._replace(process=process, doubts=found.doubts | launch.found.doubts))
        return started

    def _list_tool_processes(self, run: _Run, deployment: str | None) -> list[StartedProcess]:
        """List the processes of deploy_env.sh. Raises UsageError for another script that starts nothing."""
        context = run.context
        state = context.state
        if deploy_env.is_deploy_env(state) and not any(f.process.serve_arguments for f in context.findings.processes):
            context.used.update(state.variables)
            for variable in state.variables.values():
                parts = partial_values.list_unknown_parts(str(variable.value))
                context.findings.unread.extend(
                    (*variable.doubts, *filter(None, map(context.unknown_parts.get, parts)))
                )
            self._collect_notes(context)
            return deploy_env.list_tool_processes(state, deployment, self._notes)
        if not context.findings.processes:
            raise UsageError(self._explain_no_process(run))
        if run.exit and run.exit.status.code and not run.exit.status.doubts:
            reason = "the script ends here with an error, so the rest is not read; does it need arguments?"
            self._unread[Doubt(run.exit.source, f"exit {run.exit.status.code}", reason)] = None
        self._collect_notes(context)
        return []

    def _explain_no_process(self, run: _Run) -> str:
        context = run.context
        if run.exit and run.exit.status.code:
            advice = "if it needs arguments, import a script that calls it too"
            return f"{run.exit.source}: the script ends here with an error before it starts anything; {advice}"
        if context.findings.unread:
            return str(self._format(context.findings.unread[0]))
        return f"{context.origin.file}: starts neither etcd, a worker, vLLM nor another program; {GIVE_SCRIPTS}"

    def _collect_notes(self, context: RunContext) -> None:
        self._dropped |= context.dropped
        self._unread |= dict.fromkeys(context.findings.unread)
        passed = {name for found in context.findings.processes for name in found.process.env}
        for name, variable in context.state.variables.items():
            if variable.value is not None and name not in context.used and name not in passed:
                value = variable.value if isinstance(variable.value, str) else " ".join(variable.value.values())
                self._dropped[Doubt(variable.source, f"{name}={value}", "set, but never used")] = None

    def _finish(self, found: FoundProcess) -> StartedProcess:
        return replace(found.process, unread_parts=tuple(map(self._format, sorted(found.doubts))))

    def _format(self, doubt: Doubt) -> ImportNote:
        if doubt not in self._formatted:
            self._budget.spend(5 + len(doubt.text) / 10)
            notes = NoteList()
            notes.add(*doubt)
            self._formatted[doubt] = notes[0]
        return self._formatted[doubt]


def _remove_repetitions(context: RunContext) -> Iterable[FoundProcess]:
    """Keep one of the runs of a command that are equal, and report servers that would not run together."""
    distinct: dict[object, FoundProcess] = {}
    in_foreground = set()
    for found in context.findings.processes:
        process = found.process
        first = distinct.setdefault(found.identity, found)
        distinct[found.identity] = first._replace(doubts=first.doubts | found.doubts)
        if process.serve_arguments is None:
            continue
        if first is not found and not found.in_background:
            context.dropped[Doubt(process.source, process.text, _RESTART)] = None
        elif first is not found:
            context.findings.unread.append(Doubt(process.source, process.text, _TWICE))
        elif process.source in in_foreground:
            context.findings.unread.append(Doubt(process.source, process.text, _IN_TURN))
        elif not found.in_background:
            in_foreground.add(process.source)
    return distinct.values()
