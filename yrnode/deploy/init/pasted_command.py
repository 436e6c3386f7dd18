"""Find the `vllm serve` processes in what follows `--` of `yrnode init`. The importer reads it, and runs nothing."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, NoReturn

from yrnode.config.kv_pools import find_master_pool, find_provider_pool
from yrnode.deploy.init.pasted_launcher import LAUNCHER_CALL, compare_call_variables, read_launch, split_launcher
from yrnode.deploy.init.pasted_text import describe_odd_characters, repair_script, repair_words, split_plain_command
from yrnode.deploy.init.pasted_variables import list_optional_paths
from yrnode.importer.model.import_notes import ALL_SCRIPTS, ImportNotes, NoteList, ScriptLine, format_notes
from yrnode.importer.model.partial_values import MARKS, is_known
from yrnode.importer.model.started_process import StartedProcess, locate_serve_command
from yrnode.importer.shell.commands import RUN_FOR_OUTPUT
from yrnode.importer.shell.context import FoundProcess, RunContext
from yrnode.importer.shell.launch_online_dp import LAUNCHER, build_rank_shells, find_launcher
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.script_files import GivenScripts
from yrnode.importer.shell.script_run import NO_KEY, list_unused_variables, run_script
from yrnode.importer.shell.state import Doubt, ShellState
from yrnode.importer.shell.variables import is_about_sourced_script
from yrnode.importer.shell.wrappers import ASSIGNMENT, unwrap_command
from yrnode.model.errors import UsageError

QUOTED_COMMAND = re.compile(r"""vllm['"]?[\s\\]+serve(\s|$)|\s-m[\s\\]+vllm\.""")
BLOCK_ADVICE = "put a whole block in quotes, or use -- - and pass it on stdin"
_NAME = "the block"
_HANDLES_VARIABLES = re.compile(r"(?m)^\s*export\s|\$\{?[A-Za-z_(]")
_SOURCED = "read as if it set no variable; if the ranks need it, add it to env_from, which runs before env"
_OTHER_COMMAND = "if it is needed, run it on the hosts before yrnode starts"
_OWN_BLOCK = "a program of the KV pool needs a block of its own; put it after a further --"


class PastedCommand(NamedTuple):
    servers: Sequence[StartedProcess]
    """The servers of a whole group if they have a `launch`, or else of one host. Values may have unknown parts."""
    is_whole: bool
    """Whether the operator has given a whole command, and not only flags."""
    notes: Sequence[str] = ()


def read_pasted_command(words: Sequence[str]) -> PastedCommand:
    """Find the servers that the words start. Raises UsageError.

    A single word is shell text, and several have already been split by the operator's shell.
    """
    if any(mark in word for word in words for mark in ("\0", *MARKS)):
        raise UsageError("the input after -- is not text; pass the block of the model's guide")
    if len(words) == 1 and not re.match(r"--[^\s=]+=", words[0]):
        # Of a Windows line end, "$(cat FILE)" leaves the first character.
        return _read_text(words[0].rstrip("\r"))
    if any(map(LAUNCHER_CALL.search, words)) and QUOTED_COMMAND.search(" ".join(words)):
        return _read_text("\n".join(words))
    if any(os.path.basename(word) == LAUNCHER for word in words):
        raise UsageError(f"{LAUNCHER} must be in one block with its template; {BLOCK_ADVICE}")
    return _read_words(repair_words(words))


def read_pool_processes(text: str) -> tuple[list[StartedProcess], list[str]]:
    """Return the programs of a KV pool that a block without vLLM starts, and notes. Raises UsageError."""
    context = _follow_block(repair_script(text))
    started = [found for found in context.findings.processes if _is_of_pool(found.process.argv)]
    if not started:
        return [], []
    _reject_doubts(context, [_accept_wrappers(found) for found in started])
    processes = [found.process for found in started]
    return processes, _describe_changes(context, processes)


def _is_of_pool(argv: Sequence[str]) -> bool:
    return bool(find_master_pool(argv) or find_provider_pool(argv)) and not {"--help", "--version"} & set(argv)


def _accept_wrappers(found: FoundProcess) -> FoundProcess:
    """Remove the doubt about words such as `numactl -N 0`, which the command of a service can keep."""
    wrappers = " ".join(found.process.wrappers)
    if not is_known(wrappers) or not _is_of_pool((*found.process.wrappers, *found.process.argv)):
        return found
    return found._replace(doubts=frozenset(doubt for doubt in found.doubts if doubt.text != wrappers))


def _read_words(words: tuple[str, ...]) -> PastedCommand:
    start = locate_serve_command(words)
    if start is None:
        _reject_leading_variable(" ".join(words))
        return PastedCommand([StartedProcess(ALL_SCRIPTS, ("vllm", "serve", *words))], is_whole=False)
    variables_first = sorted(words[:start], key=lambda word: not ASSIGNMENT.fullmatch(word))
    command = unwrap_command(("env", *variables_first, *words[start:]))
    if command.wrappers or command.argv != words[start:]:
        program = (command.wrappers or command.argv)[0]
        raise UsageError(f"{program!r} before vllm serve is not a variable; remove it, {BLOCK_ADVICE}")
    env = {name: value for name, value in command.variables.items() if value is not None}
    unset = tuple(name for name in command.variables if name not in env)
    return PastedCommand([StartedProcess(ALL_SCRIPTS, command.argv, env, unset=unset)], is_whole=True)


def _reject_leading_variable(text: str) -> None:
    if found := ASSIGNMENT.match(text.lstrip().removeprefix("export ")):
        raise UsageError(f"{found[1]} after -- is a variable, but no vllm serve follows it; {BLOCK_ADVICE}")


def _read_text(text: str) -> PastedCommand:
    template, launcher = split_launcher(text)
    if launcher:
        return _read_launch(repair_script(template), repair_script(launcher))
    if words := split_plain_command(text):
        return _read_words(repair_words(words))._replace(notes=describe_odd_characters(text))
    script = repair_script(text)
    is_whole = bool(QUOTED_COMMAND.search(script))
    if not is_whole:
        _reject_leading_variable(text)
        script = repair_script(f"vllm serve {text}")
    context = _follow_block(script)
    servers = _list_servers(context)
    return PastedCommand(servers, is_whole, _describe_changes(context, servers))


def _read_launch(template: str, launcher: str) -> PastedCommand:
    """Follow the template for each rank of the group, as if each host had the same launcher line."""
    if not QUOTED_COMMAND.search(template) and QUOTED_COMMAND.search(launcher):
        raise UsageError(f"{LAUNCHER} continues a vllm serve command; remove the backslash above its line")
    if not QUOTED_COMMAND.search(template):
        raise UsageError(f"{LAUNCHER} has no template; put the guide's script with vllm serve above its line")
    budget = StepBudget()
    caller = run_script(_parse_block(launcher, budget), budget, ShellState(_NAME, os.getcwd()), ScriptLine(_NAME, 0))
    calls = [found for found in caller.findings.processes if find_launcher(found.process.argv) is not None]
    _reject_uncertain(caller, calls, LAUNCHER)
    processes = [found.process for found in calls]
    launch = read_launch(processes)
    scripts = _parse_block(template, budget)
    runs = [
        _follow_script(scripts, budget, state)
        for first_rank in range(0, launch.group_size, launch.rank_count)
        for state in build_rank_shells(processes[0], replace(launch, first_rank=first_rank), scripts[_NAME])
    ][: launch.group_size]
    started = [_list_servers(run) for run in runs]
    if any(len(servers) > 1 for servers in started):
        raise UsageError(f"the template starts vllm serve several times; remove its loop, or the line of {LAUNCHER}")
    used = caller.used | runs[0].used
    servers = [
        replace(server, launch=launch, used_variables=used, commands={**caller.commands, **server.commands})
        for (server,) in started
    ]
    notes = [*_describe_changes(runs[0], started[0]), *_describe_changes(caller, processes)]
    notes += compare_call_variables(processes)
    return PastedCommand(servers, True, list(dict.fromkeys(notes)))


def _parse_block(text: str, budget: StepBudget) -> GivenScripts:
    scripts = GivenScripts((), budget, ImportNotes())
    scripts.add_text(_NAME, text, budget)
    return scripts


def _follow_block(text: str) -> RunContext:
    budget = StepBudget()
    return _follow_script(_parse_block(text, budget), budget, ShellState(_NAME, os.getcwd()))


def _follow_script(scripts: GivenScripts, budget: StepBudget, state: ShellState) -> RunContext:
    # In a text that neither exports nor reads variables, each NAME=VALUE can only be meant for vLLM.
    state.exports_all = not _HANDLES_VARIABLES.search(re.sub("'[^']*'", "", scripts[_NAME].code))
    return run_script(scripts, budget, state, ScriptLine(_NAME, 0))


def _list_servers(context: RunContext) -> list[StartedProcess]:
    servers = [found for found in context.findings.processes if found.process.serve_arguments is not None]
    _reject_uncertain(context, servers, "vllm serve")
    return [replace(server.process, argv=repair_words(server.process.argv)) for server in servers]


def _reject_uncertain(context: RunContext, started: Sequence[FoundProcess], program: str) -> None:
    """Raise UsageError if the program does not start, or if its command may have been misread.

    An unknown value is not rejected here, because it may be one that yrnode sets itself.
    """
    if not started and context.findings.unread:
        _reject(context.findings.unread[-1])
    if not started:
        raise UsageError(f"{_NAME} starts {program} 0 times; keep one command, or use yrnode import")
    _reject_doubts(context, started)
    # What follows the command may be a part of it that has been cut off, such as its API key.
    for doubt in context.findings.unread:
        if doubt.reason == NO_KEY or doubt.source.line >= started[0].process.source.line:
            _reject(doubt)
    last = context.findings.processes[-1].process
    if last is not started[-1].process:
        advice = _OWN_BLOCK if _is_of_pool(last.argv) else "remove it, or join it with a backslash"
        raise UsageError(f"{last.source}: another command follows {program}; {advice}")


def _reject_doubts(context: RunContext, started: Sequence[FoundProcess]) -> None:
    doubts = {doubt for found in started for doubt in found.doubts}
    accepted = (*context.unknown_parts.values(), *list_optional_paths(context), *_list_local_paths(context))
    for doubt in sorted(doubts.difference(accepted)):
        if not is_about_sourced_script(doubt):
            _reject(doubt)


def _list_local_paths(context: RunContext) -> set[Doubt]:
    """List the doubts about paths, such as `$PWD`, that follow from the directory in which init runs."""
    reasons = {doubt.reason for doubt in context.local_paths.values()}
    return {doubt for found in context.findings.processes for doubt in found.doubts if doubt.reason in reasons}


def _reject(doubt: Doubt) -> NoReturn:
    redacted = NoteList()
    redacted.add(*doubt)
    raise UsageError(format_notes("not read", redacted)[0])


def _describe_changes(context: RunContext, started: Sequence[StartedProcess]) -> list[str]:
    """Return notes about what the file leaves out of the block, and about the paths that it assumes."""
    omitted = NoteList()
    for doubt in context.findings.unread:
        is_for_hosts = doubt.reason == RUN_FOR_OUTPUT and any(doubt.text in own for own in context.commands.values())
        if not is_for_hosts:
            omitted.add(*doubt)
    for doubt in list_unused_variables(context):
        omitted.add(doubt.source, doubt.text, "not exported, so vLLM does not get it")
    commands = {(process.source, process.text) for process in started}
    for other in (found.process for found in context.findings.processes):
        if (other.source, other.text) not in commands:
            omitted.add(other.source, other.text, _OWN_BLOCK if _is_of_pool(other.argv) else _OTHER_COMMAND)
    for doubt in context.dropped:
        # A variable or a flag may name that directory.
        if doubt.text.startswith("mkdir "):
            omitted.add(doubt.source, doubt.text, _OTHER_COMMAND)
    for doubt in sorted(list_optional_paths(context)):
        omitted.add(doubt.source, doubt.text, "read as true; a host that lacks the path skips it")
    for path in started[0].sourced:
        omitted.add(ALL_SCRIPTS, f"source {path}", _SOURCED)
    local = [f"{doubt.text}: {doubt.reason}" for doubt in sorted(_list_local_paths(context))]
    return [*local, *format_notes("ignored", omitted)]
