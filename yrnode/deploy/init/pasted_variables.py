"""Decide which variables of a guide belong in the file that `yrnode init` writes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.references import REFERENCE
from yrnode.importer.addresses import NIC_VARIABLES
from yrnode.importer.model.import_notes import ImportNotes, format_notes
from yrnode.importer.model.partial_values import is_known, order_assignments, replace_outputs
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.rank_settings import format_env
from yrnode.importer.script_paths import explain_relative_path
from yrnode.importer.shell.context import RunContext
from yrnode.importer.shell.state import SEARCH_PATHS, Doubt
from yrnode.importer.vllm import DEVICES
from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.model.errors import UsageError
from yrnode.model.secrets import is_secret_name

_PLACEMENT_VARIABLES = (*NIC_VARIABLES, "HCCL_IF_IP", "VLLM_HOST_IP", "DS_WORKER_ADDR", "PROMETHEUS_MULTIPROC_DIR")
"""The variables that describe one server of the guide, and would be wrong for the others."""
_PATH_LISTS = (*SEARCH_PATHS, "LD_PRELOAD")
_FILE_TEST = re.compile(r"""(\[\[?|test) +-[defr] +["']?(?P<path>/[^\s"']+)["']?( +\]\]?)?""")
_ENGINE_VARIABLE = re.compile(r"(VLLM|HCCL|PYTORCH_NPU|OMP)_\w+|TASK_QUEUE_ENABLE")


def list_placement_variables(process: StartedProcess, removed_values: Collection[object]) -> list[str]:
    """List the variables that yrnode sets for each host, and those that only fill in such a value."""
    env = process.env
    own = [name for name in _PLACEMENT_VARIABLES if name in env]
    values = {*removed_values, *map(env.get, own)}
    used = (name for name in env if is_helper_variable(process, name))
    # Two numbers may be equal by chance.
    helpers = [name for name in used if env[name] in values and not env[name].isdecimal()]
    return list(dict.fromkeys(own + helpers))


def is_helper_variable(process: StartedProcess, name: str) -> bool:
    """Whether the pasted script reads the variable, and its name is not typical of those that vLLM reads."""
    return name in process.used_variables and not _ENGINE_VARIABLE.fullmatch(name)


def format_variables(process: StartedProcess, env: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return `env` of the group, and notes. Raises UsageError for a value that is not known.

    The output of a command becomes a reference to a variable of `env_from`, which `select_commands` returns.
    """
    formatted: dict[str, str] = {}
    notes = ImportNotes()
    lines = []
    for name, written in order_assignments(env).items():
        if (name, written) == (HASH_SEED_VARIABLE, "0"):
            lines.append(f"{name}=0 is left out: yrnode sets one seed for all ranks that share KV blocks")
            continue
        # The variable of `env_from` would not be redacted.
        value = written if is_secret_name(name) else replace_outputs(written)
        if value != written:
            lines.append(f"{name} gets the output of a command in env_from; review it, because each host runs it")
        # A quoted ${NAME} is a reference of the cluster file.
        is_reference = is_known(value) and REFERENCE.search(value)
        formatted |= {name: value} if is_reference else format_env(process, {name: value}, notes)
        for note in (*notes.unresolved, *notes.not_read):
            raise UsageError(f"{note.source}: {note.text} is not known; replace it with its value")
    return formatted, [*lines, *describe_relative_paths(process, formatted), *format_notes("ignored", notes.dropped)]


def describe_relative_paths(process: StartedProcess, settings: Mapping[str, str]) -> list[str]:
    """Return a note for each variable or flag whose value seems to depend on the block's directory."""
    reasons = {name: explain_relative_path(name, value, process) for name, value in settings.items()}
    return [f"{name} {reason}" for name, reason in reasons.items() if reason]


def select_commands(processes: Iterable[StartedProcess], *tables: Mapping[str, str]) -> dict[str, str]:
    """Return the commands for `env_from` that the formatted variables need, in the order in which they must run."""
    commands = {name: command for process in processes for name, command in process.commands.items()}
    needed = {name for env in tables for value in env.values() for name in REFERENCE.findall(value)}
    for name, command in reversed(commands.items()):
        if name in needed:
            needed.update(REFERENCE.findall(command))
    return {name: command for name, command in commands.items() if name in needed}


def list_env_sources(scripts: Iterable[str], *commands: Mapping[str, str]) -> list[object]:
    """Return `env_from` for the hosts' scripts, and the commands of each block."""
    merged = {name: command for table in commands for name, command in table.items()}
    return [*scripts, *({name: command} for name, command in merged.items())]


def list_optional_paths(context: RunContext) -> set[Doubt]:
    """List the tests for a file that only decide whether it is added to a search path.

    Their result does not matter, because a missing entry of a search path is skipped.
    """
    variables = context.state.variables
    optional = set()
    for doubt in {doubt for variable in variables.values() for doubt in variable.doubts}:
        test = _FILE_TEST.fullmatch(doubt.text)
        if not test or doubt in context.state.assumptions or doubt in context.findings.unread:
            continue
        affected = {name: str(variable.value) for name, variable in variables.items() if doubt in variable.doubts}
        if all(name in _PATH_LISTS and test["path"] in value.split(":") for name, value in affected.items()):
            optional.add(doubt)
    return optional


def describe_missing_variables(exported: Iterable[str], cluster: Cluster) -> list[str]:
    """Name the variables of the operator's shell that no rank gets. Their values may be secrets."""
    handled = {*_PLACEMENT_VARIABLES, *cluster.env}
    for group in cluster.groups.values():
        handled.update(group.env, group.unset, [DEVICES] if group.devices else [])
    relevant = {name for name in exported if name == DEVICES or _ENGINE_VARIABLE.fullmatch(name)}
    missing = ", ".join(sorted(relevant - handled))
    advice = "if the ranks need them, add them to the file, or pass the guide's whole block"
    return [f"exported in this shell, but not in the file: {missing}; {advice}"] if missing else []
