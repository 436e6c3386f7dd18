"""Turn a `$(…)` with an unknown output into a command for `env_from`, which needs no other line of its script."""

import re
import shlex
import zlib

from yrnode.importer.model import partial_values
from yrnode.importer.shell.context import RunContext
from yrnode.importer.shell.syntax import CommandPart
from yrnode.importer.shell.word_parser import NAME
from yrnode.model.secrets import is_secret_name
from yrnode.programs.base.spec.environment import filter_environment

_SINGLE_QUOTED = re.compile(r"""("(?:\\.|[^"\\])*"|\\.)|'[^']*'""", re.DOTALL)
_NEEDS_ITS_SCRIPT = re.compile(
    r"\$\{?[0-9@*#?!$]|\b(BASH_SOURCE|PWD|pwd|S?RANDOM)\b|(?<![\w/.})])\.\.?/|\b(realpath|readlink)( +-\S+)* +[\w.]"
)
"""The arguments, the process or the directory of the script."""
_PROGRAM_VARIABLE = re.compile(r"\w*PATH|(\w+_)?HOME|LD_\w+|PYTHON(HOME|USERBASE|NOUSERSITE)")
"""A variable through which programs or their libraries are found."""
_SPECIAL_IN_QUOTES = re.compile(r'[\\"$`]')


def record_host_command(context: RunContext, part: CommandPart) -> str:
    """Record a command substitution for the hosts to run, and return the variable that gets its output.

    Return an empty string if the command would have another output outside of its script.
    """
    command = _isolate_command(context, part)
    if not command:
        return ""
    # Equal commands of several scripts get one variable.
    name = f"OUTPUT_{zlib.crc32(command.encode(errors='replace')):08X}"
    context.commands[name] = command
    return name


def _isolate_command(context: RunContext, part: CommandPart) -> str | None:
    """Return the command, after the variables that it names and those through which programs are found."""
    state = context.state
    is_backquoted = part.text.startswith("`")
    text = re.sub(r"\\([\\`$])", r"\1", part.text[1:-1]) if is_backquoted else part.text[2:-1]
    code = _SINGLE_QUOTED.sub(r"\1", text)
    words = set(re.findall(NAME, text))
    context.budget.spend(len(state.variables) / 10)
    if part.is_file or _NEEDS_ITS_SCRIPT.search(code) or words & state.functions.keys():
        return None
    if not partial_values.is_known(text) or _reads_unset_variable(context, code):
        return None
    removed = []
    values = {}
    for name, variable in state.variables.items():
        is_for_programs = (variable.exported or variable.removed) and _PROGRAM_VARIABLE.fullmatch(name)
        if variable.inherited or not (name in words or is_for_programs):
            continue
        if variable.value is None:
            removed.append(f"unset {name}")
            continue
        if not isinstance(variable.value, str) or is_secret_name(name):
            return None
        value = partial_values.replace_outputs(variable.value)
        if not partial_values.has_only_variables(value):
            # A path that yrnode sets or rejects later, such as that of a model, does not help to find a program.
            if name in words:
                return None
            continue
        context.used.add(name)
        context.doubts |= variable.doubts
        values[name] = value
    assignments = [
        f"{'export ' if state.get(name).exported else ''}{name}={_quote(value)}"
        for name, value in partial_values.order_assignments(values).items()
    ]
    command = "; ".join([*assignments, *removed, text.strip()])
    if state.changed_directory.startswith("/"):
        command = f"cd {shlex.quote(state.changed_directory)} || exit; {command}"
    return command if partial_values.is_known(command) else None


def _reads_unset_variable(context: RunContext, code: str) -> bool:
    """Whether the code reads a variable that neither the script, the code itself nor yrnode provides."""
    names = {name: "" for name in re.findall(rf"\$\{{?({NAME})", code) if context.state.get(name).inherited}
    outside = names.keys() - filter_environment(names, engine=True)
    return any(not re.search(rf"\b{name}=|\b(for|read) [\w -]*\b{name}\b", code) for name in outside)


def _quote(value: str) -> str:
    """Quote a value whose unknown parts are variables."""
    if partial_values.is_known(value):
        return shlex.quote(value)
    escaped = _SPECIAL_IN_QUOTES.sub(r"\\\g<0>", value)
    return f'"{partial_values.format_unknown(escaped)}"'
