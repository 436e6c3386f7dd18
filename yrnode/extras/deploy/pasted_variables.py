"""Decide which variables of a guide belong in the file that `yrnode init` writes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.references import REFERENCE
from yrnode.extras.importer.addresses import NIC_VARIABLES
from yrnode.extras.importer.model.import_notes import ImportNotes, format_notes
from yrnode.extras.importer.model.partial_values import is_known
from yrnode.extras.importer.model.started_process import StartedProcess
from yrnode.extras.importer.rank_settings import format_env
from yrnode.extras.importer.vllm import DEVICES
from yrnode.model.errors import UsageError

_PLACEMENT_VARIABLES = (*NIC_VARIABLES, "HCCL_IF_IP", "VLLM_HOST_IP", "DS_WORKER_ADDR", "PROMETHEUS_MULTIPROC_DIR")
"""They describe one server of the guide, and would be wrong for the others."""
_ENGINE_VARIABLE = re.compile(r"(VLLM|HCCL|PYTORCH_NPU|OMP)_\w+|TASK_QUEUE_ENABLE")


def list_placement_variables(process: StartedProcess, removed_values: Collection[object]) -> list[str]:
    """List those that yrnode sets for each host, and those that the block exports only to fill in such a value."""
    env = process.env
    own = [name for name in _PLACEMENT_VARIABLES if name in env]
    values = {*removed_values, *map(env.get, own)}
    used = (name for name in env if is_helper_variable(process, name))
    # Two numbers may be equal by chance.
    helpers = [name for name in used if env[name] in values and not env[name].isdecimal()]
    return list(dict.fromkeys(own + helpers))


def is_helper_variable(process: StartedProcess, name: str) -> bool:
    """Whether the block reads the variable itself, and vLLM probably does not."""
    return name in process.used_variables and not _ENGINE_VARIABLE.fullmatch(name)


def format_variables(process: StartedProcess, env: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return `env` of the group, and notes. Raises UsageError for a value that is not known."""
    formatted: dict[str, str] = {}
    notes = ImportNotes()
    for name, value in env.items():
        # A quoted ${NAME} is a reference of the cluster file.
        is_reference = is_known(value) and REFERENCE.search(value)
        formatted |= {name: value} if is_reference else format_env(process, {name: value}, notes)
        for note in (*notes.unresolved, *notes.not_read):
            raise UsageError(f"{note.source}: {note.text} is not known; replace it with its value")
    return formatted, format_notes("ignored", notes.dropped)


def describe_missing_variables(exported: Iterable[str], cluster: Cluster) -> list[str]:
    """Name the variables of the operator's shell that no rank gets. Their values may be secrets."""
    handled = {*_PLACEMENT_VARIABLES, *cluster.env}
    for group in cluster.groups.values():
        handled.update(group.env, group.unset, [DEVICES] if group.devices else [])
    relevant = {name for name in exported if name == DEVICES or _ENGINE_VARIABLE.fullmatch(name)}
    missing = ", ".join(sorted(relevant - handled))
    advice = "if the ranks need them, add them to the file, or pass the guide's whole block"
    return [f"exported in this shell, but not in the file: {missing}; {advice}"] if missing else []
