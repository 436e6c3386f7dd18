"""Make vLLM load yrnode's plug-ins: in every rank, and in the services of its group, where Ray runs its engines.

The variables are added at each start, so ranks that differ only in their copies count as one installation of vLLM.
"""

from __future__ import annotations

import os

from yrnode.injected.cache_plugin.settings import PLUGIN as CACHE_PLUGIN
from yrnode.model.spec import ComponentSpec
from yrnode.process.process_table import read_environment, read_marks
from yrnode.programs.vllm.spec import resumption
from yrnode.programs.vllm.spec.cache_breaker import choose_cache_variables, prepare_cache_plugin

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


def has_transfer_check(spec: ComponentSpec, pid: int) -> bool:
    """Whether a running rank notices a failed transfer. Blocks.

    The environment of its main process shows that: it has the package in `PYTHONPATH`, and `VLLM_PLUGINS` does not
    exclude it. A wrapper of `vllm` may have replaced either variable.
    """
    entries = os.fsdecode(read_environment(pid)).split("\0")
    env = {variable: value for variable, _, value in (entry.partition("=") for entry in entries)}
    if not any(read_marks(pid)):
        # The process has ended, or its title has overwritten the environment.
        return True
    has_package = str(resumption.get_package_dir(spec)) in env.get("PYTHONPATH", "").split(os.pathsep)
    return has_package and resumption.PACKAGE in env.get(ALLOW_LIST, resumption.PACKAGE).split(",")
