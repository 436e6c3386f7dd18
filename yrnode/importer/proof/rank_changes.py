"""The intended differences of a rank that an imported file does not show. docs/reference/import.md lists them.

Both tables have the reason by the names of the settings, in which `*` stands for any text.
"""

from yrnode.importer.proof.vllm_settings import DEVICES
from yrnode.programs.base.spec.environment import ENGINE_PREFIXES, INHERITED_BY_ENGINES
from yrnode.programs.base.spec.inherited_variables import IMAGE_VARIABLES
from yrnode.programs.vllm.spec import compiled_files, vllm_watchdog

DIRECTORY = "the working directory"
OUTER_VARIABLES = "other variables of the shell or image"
_INHERITED = (*sorted(INHERITED_BY_ENGINES), *(f"{prefix}*" for prefix in ("LC_", *ENGINE_PREFIXES)))
_COMPILERS = tuple(names[0] for part, names in compiled_files.VARIABLES.items() if part != compiled_files.BYTECODE)

AT_EACH_START: dict[tuple[str, ...], str] = {
    (vllm_watchdog.FLAG,): (
        "added if the installed vLLM has it, so that a hung engine writes its stacks. "
        "`watchdog-config: false` in `args` leaves it out"
    ),
    _COMPILERS: (
        "added, unless the rank has its own directories: compiled files are kept in `restarts.compile_dir`, so the "
        "first start compiles again. To keep the old files, name these variables in `unset`"
    ),
    compiled_files.VARIABLES[compiled_files.BYTECODE][:1]: (
        "added if vLLM is installed without bytecode, which is then kept in `restarts.compile_dir`"
    ),
    ("PYTHONPATH",): (
        "it gets the folders of yrnode's plug-ins, and the datasystem's client if `yrnode deploy` has copied that. "
        "If `VLLM_PLUGINS` is set, their names are appended to it"
    ),
    ("YRNODE_*",): "added, so that yrnode recognizes the rank's processes, also after its own restart",
    (*IMAGE_VARIABLES, OUTER_VARIABLES): (
        "left out, unless a script sets them or they come with `deploy.image`. "
        "The trial lists those to write in `env`. Of the rest of yrnode's own environment, a rank gets only "
        + ", ".join(f"`{name}`" for name in _INHERITED)
    ),
    (DIRECTORY,): "one of the rank's own in `state_dir`",
}
"""The changes that a start makes to a rank. They depend on the host."""

IN_OTHER_FILES: dict[tuple[str, ...], str] = {
    ("--middleware",): "behind the relay: a middleware is added, which resumes streams",
    ("--api-server-count",): (
        "with `mode: headless` or `hybrid`: 1, because only one API server can count all requests. "
        "An import keeps the script's number"
    ),
    ("--host",): "on a node with a loopback address: that address. An import for one node keeps the script's value",
    ("--kv-transfer-config*.use_ascend_direct",): "true by default. An import keeps the script's value",
    (DEVICES,): "the NPUs of `devices` in ascending order, which CANN requires",
}
"""The changes from a key that `yrnode import` does not always write, or from a default that it overrides."""
