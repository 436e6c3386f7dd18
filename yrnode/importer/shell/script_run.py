"""Follow one script from its first line, and complete the notes that need all of it."""

import re

from yrnode.importer.model.import_notes import ScriptLine
from yrnode.importer.shell.containers import ENGINES
from yrnode.importer.shell.context import FoundProcess, RunContext, ShellJump
from yrnode.importer.shell.interpreter import follow_script
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.script_files import GivenScripts
from yrnode.importer.shell.state import Doubt, ShellState
from yrnode.model.secrets import REDACTED, is_secret_name

_RESTART = "the same command again, after it exited; yrnode restarts a component itself"
_TWICE = "started several times with the same arguments, and read once; give each its own port"
_IN_TURN = "without &, each run starts only after the previous one has exited; they are read as running together"
_FAILS = "the script exits here with an error; if it needs arguments, import a script that calls it too"
_CONTAINER_ADVICE = (
    "if it only creates the container, omit it, because yrnode check --trial reads that with --container"
)
_CONTAINER_RUN = re.compile(rf"\b({'|'.join(ENGINES)}) +(run|create)\b")
NO_KEY = "as the script is read, vLLM gets no key and accepts every request; if it needs one, add VLLM_API_KEY to env"
_API_KEY = re.compile(r"--api[-_]key|VLLM_API_KEY")


def run_script(scripts: GivenScripts, budget: StepBudget, state: ShellState, origin: ScriptLine) -> RunContext:
    context = RunContext(scripts, budget, state, origin, source=ScriptLine(state.script, 0))
    _report_error(context, follow_script(context))
    _report_missing_key(context)
    context.findings.output.clear()
    context.findings.processes[:] = _remove_repetitions(context)
    return context


def list_unused_variables(context: RunContext) -> list[Doubt]:
    used = context.used.union(*(found.process.env for found in context.findings.processes))
    unused = []
    for name, variable in context.state.variables.items():
        if variable.value is not None and name not in used:
            value = variable.value if isinstance(variable.value, str) else " ".join(variable.value.values())
            shown = REDACTED if is_secret_name(name) else value
            unused.append(Doubt(variable.source, f"{name}={shown}", "set, but never used"))
    return unused


def _report_error(context: RunContext, end: ShellJump | None) -> None:
    if end and end.status.code and not end.status.doubts:
        creates_container = _CONTAINER_RUN.search(context.scripts[context.state.script].code)
        reason = f"{_FAILS}; {_CONTAINER_ADVICE}" if creates_container else _FAILS
        context.findings.unread.append(Doubt(end.source, f"exit {end.status.code}", reason))


def _report_missing_key(context: RunContext) -> None:
    """Report an API key that the scripts mention but no process gets. It may come from outside of them."""
    processes = [found.process for found in context.findings.processes]
    words = (word for process in processes for word in (*process.argv, *process.env, *process.unset))
    if all(process.serve_arguments is None for process in processes) or any(map(_API_KEY.match, words)):
        return
    for file in (context.state.script, *sorted(context.called)):
        code = context.scripts[file].code
        context.budget.spend(len(code) / 5000)
        if found := _API_KEY.search(code):
            source = ScriptLine(file, code.count("\n", 0, found.start()) + 1)
            context.findings.unread.append(Doubt(source, found[0], NO_KEY))


def _remove_repetitions(context: RunContext) -> list[FoundProcess]:
    """Keep one of the runs of a command that are equal, and report servers that would not run together."""
    distinct: dict[object, FoundProcess] = {}
    in_foreground = set()
    for found in context.findings.processes:
        process = found.process
        identity = found.identity
        first = distinct.get(identity)
        distinct[identity] = first._replace(doubts=first.doubts | found.doubts) if first else found
        if process.serve_arguments is None:
            continue
        if first and found.in_background:
            context.findings.unread.append(Doubt(process.source, process.text, _TWICE))
        elif first:
            context.dropped[Doubt(process.source, process.text, _RESTART)] = None
        elif (process.source, process.text) in in_foreground:
            context.findings.unread.append(Doubt(process.source, process.text, _IN_TURN))
        elif not found.in_background:
            in_foreground.add((process.source, process.text))
    return list(distinct.values())
