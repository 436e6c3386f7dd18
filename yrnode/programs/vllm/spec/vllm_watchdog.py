"""Switch on vLLM's stack dumps if the installed version has them.

Another version exits on the unknown flag, and vLLM may be replaced while yrnode runs. So this is decided before each
start, from the package's files: `vllm serve --help` imports PyTorch, which takes many seconds.
"""

from __future__ import annotations

import contextlib
import math

from yrnode.config.fields import to_json
from yrnode.model.check_params import PromptParams
from yrnode.model.spec import ComponentSpec
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.vllm.logs.stack_dumps import list_dumps
from yrnode.programs.vllm.spec.vllm_python import read_installed_sources

FLAG = "--watchdog-config"
KEPT_DUMPS = 100
"""Files of one rank. Each of its processes also writes one when it is stopped."""


def prepare_stack_dumps(spec: ComponentSpec) -> tuple[str, ...]:
    """Remove the oldest dumps, and return the arguments to add to the command line."""
    arguments = choose_watchdog_arguments(spec)
    if arguments and spec.stack_dir is not None:
        with contextlib.suppress(OSError), use_rights_of(spec.account):
            for path in list_dumps(spec.stack_dir)[:-KEPT_DUMPS]:
                path.unlink()
    return arguments


def choose_watchdog_arguments(spec: ComponentSpec) -> tuple[str, ...]:
    """Return the arguments that a start would get now."""
    if spec.stack_dir is None or not _has_watchdog(spec):
        return ()
    # The dump exists before a second canary is missed, which is the earliest that a running engine counts as hung.
    timeout_s = spec.get_params("canary", PromptParams)["answer_s"]
    config = {"timeout": math.ceil(1.5 * timeout_s), "check_interval": 1, "dump_dir": str(spec.stack_dir)}
    return FLAG, to_json(config)


def _has_watchdog(spec: ComponentSpec) -> bool:
    """Whether the installed vLLM has the flag.

    It is false if in doubt, as for a wrapper script, or another vLLM in PYTHONPATH.
    """
    sources = read_installed_sources(spec.argv[0], spec.env, "vllm/engine/arg_utils.py")
    return bool(sources) and all(f'"{FLAG}"' in source for source in sources)
