"""Make vLLM load yrnode's plug-ins: in every rank, and in the services of its group, where Ray runs its engines.

The variables are added at each start, so ranks that differ only in their copies count as one installation of vLLM.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from yrnode.injected.cache_plugin.settings import PLUGIN as CACHE_PLUGIN
from yrnode.model.spec import ComponentSpec
from yrnode.process.process_table import read_environment, read_marks
from yrnode.process.process_tree import ProcessTree
from yrnode.programs.vllm.spec import resumption
from yrnode.programs.vllm.spec.cache_breaker import choose_cache_variables, get_plugin_dir, prepare_cache_plugin
from yrnode.programs.vllm.spec.cache_use import has_store

TITLE = "VLLM::"
"""How the title of each engine process begins."""
ALLOW_LIST = "VLLM_PLUGINS"
"""If this variable is set, even to an empty text, vLLM loads only the plug-ins that it names."""


def choose_plugin_variables(spec: ComponentSpec) -> dict[str, str]:
    """Return the variables that a start adds for the plug-ins. Only the members of a group get any."""
    if not spec.group:
        return {}
    env = {**spec.env, **choose_cache_variables(spec)}
    paths = (env.get("PYTHONPATH"), str(resumption.get_package_dir(spec)))
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    if ALLOW_LIST in env:
        names = (*env[ALLOW_LIST].split(","), CACHE_PLUGIN, resumption.PACKAGE)
        variables[ALLOW_LIST] = ",".join(dict.fromkeys(filter(None, names)))
    return variables


def prepare_plugins(spec: ComponentSpec) -> dict[str, str]:
    """Write the plug-ins for the start of a component or of its standby, and return their variables."""
    if spec.group:
        resumption.write_package(spec)
        prepare_cache_plugin(spec)
    return choose_plugin_variables(spec)


def find_plugin_dirs(spec: ComponentSpec) -> dict[str, str]:
    """Return the directory of each plug-in that a rank needs, by its name."""
    directories = {resumption.PACKAGE: str(resumption.get_package_dir(spec))}
    if spec.cache_plugin and has_store(spec.argv):
        directories[CACHE_PLUGIN] = str(get_plugin_dir(spec))
    return directories


def has_transfer_check(spec: ComponentSpec, pid: int) -> bool:
    """Whether a running rank notices a failed transfer. Blocks."""
    return resumption.PACKAGE not in list_dropped_plugins(find_plugin_dirs(spec), pid)


def list_dropped_plugins(directories: Mapping[str, str], pid: int) -> list[str]:
    """List the plug-ins that the environment of a running rank excludes. Blocks.

    The engines show what all wrappers have done, also one that stays as the main process `pid`.
    """
    engines = [process.pid for process in ProcessTree().read_processes(pid) if process.comm.startswith(TITLE)]
    # An environment is empty if its process has ended, or if a title has overwritten it.
    environments = list(filter(None, map(_read_variables, engines))) or filter(None, [_read_variables(pid)])
    dropped = {name for env in environments for name, path in directories.items() if not _loads(env, name, path)}
    return sorted(dropped)


def _read_variables(pid: int) -> dict[str, str]:
    entries = (entry.partition("=") for entry in os.fsdecode(read_environment(pid)).split("\0"))
    env = {variable: value for variable, _, value in entries}
    return env if "PATH" in env or any(read_marks(pid)) else {}


def _loads(env: Mapping[str, str], plugin: str, directory: str) -> bool:
    paths = map(os.path.normpath, env.get("PYTHONPATH", "").split(os.pathsep))
    return os.path.normpath(directory) in paths and plugin in env.get(ALLOW_LIST, plugin).split(",")
