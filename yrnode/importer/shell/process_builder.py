"""Describe the process that a command would start in the present shell."""

import os
import re
from collections.abc import Iterable
from itertools import islice

from yrnode.importer.model import partial_values
from yrnode.importer.model.started_process import ADDRESS_VARIABLES, StartedProcess
from yrnode.importer.shell.context import FoundProcess, RunContext
from yrnode.importer.shell.state import Doubt

_PATH = re.compile(r"(?<![\w/.-])/[^\s:,=\"']*")
_INTERFACE_QUERY = re.compile(r"\b(ifconfig|ip) ")
_MAX_FOLDERS = 40


def add_process(context: RunContext, argv: tuple[str, ...], own_variables: tuple[str, ...], comment: str) -> None:
    state = context.state
    context.budget.count_process()
    exported = {name: variable for name, variable in state.variables.items() if variable.exported or variable.removed}
    env = {name: own.value for name, own in exported.items() if own.exported and isinstance(own.value, str)}
    values = [*argv, *env.values()]
    context.budget.spend(5 + len(state.variables) / 20 + len(exported) / 2 + sum(map(len, values)) / 100)
    doubts = context.doubts.union(state.assumptions, *(variable.doubts for variable in exported.values()))
    hints = (state.get(name).value for name in ADDRESS_VARIABLES)
    process = StartedProcess(
        context.source,
        argv,
        env,
        address=state.address,
        origin=context.origin,
        text=context.text,
        wrappers=tuple(word for wrapper in state.wrappers for word in wrapper.text.split()),
        directory="" if state.changed_directory == "." else state.changed_directory,
        unset=tuple(name for name, variable in exported.items() if variable.removed and name not in env),
        own_variables=own_variables,
        sourced=state.sourced,
        address_hints=tuple(hint for hint in hints if isinstance(hint, str)),
        variable_lines={name: exported[name].source for name in env},
        used_variables=context.used,
        commands=context.commands,
    )
    # The cluster file has keys for numactl before the worker.
    wrappers = () if os.path.basename(argv[0]) == "dscli" else state.wrappers
    doubts = doubts.union(_list_unknown_doubts(context, process), _list_local_doubts(context, process), wrappers)
    context.findings.processes.append(FoundProcess(process, doubts, state.in_background, comment))


def _list_unknown_doubts(context: RunContext, process: StartedProcess) -> Iterable[Doubt]:
    is_rank = process.serve_arguments is not None
    values = list(process.argv)
    for name, value in process.env.items():
        # yrnode looks up the interface of a rank itself.
        is_interface = is_rank and name.endswith("_SOCKET_IFNAME")
        if not (is_interface and _INTERFACE_QUERY.search(partial_values.format_unknown(value))):
            values.append(value)
    return filter(None, map(context.unknown_parts.get, partial_values.list_unknown_parts("\n".join(values))))


def _list_local_doubts(context: RunContext, process: StartedProcess) -> Iterable[Doubt]:
    """List the paths that follow from where the script is, each with the variable that contains it."""
    if not context.local_paths:
        return
    yield from _find_local_paths(context, "\n".join(process.argv))
    for name, value in process.env.items():
        for doubt in _find_local_paths(context, value) if "/" in value else ():
            yield Doubt(process.variable_lines[name], f"{doubt.text} in {name}", doubt.reason)


def _find_local_paths(context: RunContext, text: str) -> Iterable[Doubt]:
    for path in _PATH.findall(text):
        folders = path.split("/", _MAX_FOLDERS)
        found = (context.local_paths.get("/".join(folders[:end])) for end in range(len(folders), 1, -1))
        yield from list(filter(None, found))[:1]
    # A path with blanks is not found as one word.
    first_paths = islice(context.local_paths.items(), _MAX_FOLDERS)
    yield from (doubt for path, doubt in first_paths if " " in path and path in text)
