"""The shell inside a container, which has only the variables that the container is given."""

from dataclasses import replace

from yrnode.importer.model.partial_values import VARIABLE, mark_unknown
from yrnode.importer.shell.containers import ContainerCommand
from yrnode.importer.shell.context import RunContext
from yrnode.importer.shell.state import Doubt, Doubts, ShellState, ShellVariable

_NO_CONTAINER = (
    "the container is not imported, and the file has the paths, ports and NPUs as they are inside; set its image "
    "and mounts under deploy, or change the file for the host"
)
_NOT_READ = "this file is not read; add its variables to env, with VLLM_API_KEY if it has one"
_NOT_STARTED = "this script does not start the container, so its own variables are not known; add them to env"
_GUESSED = "the entry point of this image is not known, and is read as vllm serve; check it"
_NOT_EXPORTED = "not exported, so the container does not get it; if it should, add it to env"


def enter_container(context: RunContext, container: ContainerCommand) -> ShellState:
    """Return the shell for the container's command. Everything that it starts has the doubts about the container."""
    state = context.start_child(context.state.script, ())
    key = state.address, container.name
    doubts = _list_doubts(context, container)
    started = None if container.is_new else context.containers.get(key)
    if not (container.is_new or started):
        doubts |= {Doubt(context.source, container.name, _NOT_STARTED)}
    variables = dict(started.variables) if started else {}
    context.budget.spend(len(variables) / 20)
    for name, value in container.variables.items():
        own = context.state.get(name)
        if value is not None:
            variables[name] = ShellVariable(value, True, context.source)
        elif own.inherited:
            variables[name] = ShellVariable(mark_unknown(VARIABLE, name), True, context.source, own.doubts)
        elif own.exported:
            variables[name] = own
        else:
            doubts |= own.doubts | {Doubt(context.source, f"-e {name}", _NOT_EXPORTED)}
    directory = container.directory or (started.changed_directory if started else "")
    state = replace(
        state,
        variables=variables,
        functions={},
        sourced=(),
        directory=directory or state.directory,
        changed_directory=directory,
        assumptions={**(started.assumptions if started else {}), **state.assumptions, **dict.fromkeys(doubts, "")},
        in_background=state.in_background or container.detaches,
    )
    if container.is_new:
        context.containers[key] = state.copy()
    return state


def _list_doubts(context: RunContext, container: ContainerCommand) -> Doubts:
    doubts = {Doubt(context.source, " ".join(container.words), _NO_CONTAINER)}
    doubts |= {Doubt(context.source, f"--env-file {file}", _NOT_READ) for file in container.variable_files}
    if container.is_guessed:
        doubts.add(Doubt(context.source, container.words[-1], _GUESSED))
    return context.doubts | doubts
