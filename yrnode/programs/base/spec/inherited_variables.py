"""Variables of yrnode's own environment, or of a script of `env_from`, that no component gets."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

from yrnode.model.secrets import is_secret_name
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.environment import read_script
from yrnode.programs.base.spec.host import Host

IMAGE_VARIABLES = ("TASK_QUEUE_ENABLE", "OMP_NUM_THREADS", "SOC_VERSION")
"""The official image sets them, and ranks inherit them only in a container of `yrnode deploy`."""
_PROGRAM_PREFIXES = ("ETCD_", "ETCDCTL_", "VLLM_", "HCCL_", "DS_", "YR_", "HF_", "GLOO_", "PYTORCH_", "OMP_")
REPORTED_PREFIXES = (*_PROGRAM_PREFIXES, *IMAGE_VARIABLES)
"""Variables that a user may expect to be passed on."""
_ASSIGNMENT = re.compile(r"""(?m)^[ \t]*([A-Za-z_]\w*)=(?:"[^"\n]*"|'[^'\n]*'|[^\s"'])*[ \t]*$""")
_COMMENT = re.compile(r"(?m)(?<!\S)#.*")


def describe_dropped_variables(host: Host, specs: Collection[ComponentSpec]) -> list[str]:
    """Name the variables of yrnode's environment that no component gets. Their values may be secrets."""
    used = {name for spec in specs for name in spec.env}
    dropped = sorted(name for name in host.caller_env if name.startswith(REPORTED_PREFIXES) and name not in used)
    advice = "add the variables that a rank needs to env or env_from"
    return [f"variables of yrnode's own environment are dropped: {', '.join(dropped)}; {advice}"] if dropped else []


def describe_unexported_variables(host: Host) -> list[str]:
    """Return one line for each script of `env_from` that assigns variables which nothing exports or reads."""
    texts = {script: _COMMENT.sub("", read_script(script)) for script in host.cluster.env_scripts}
    code = "\n".join(texts.values())
    unused = set(_ASSIGNMENT.findall(code)) - host.engine_env.keys()
    unused -= set(Counter(re.findall(r"\w+", code)) - Counter(_ASSIGNMENT.findall(code)))
    lines = []
    for script, text in texts.items():
        names = sorted(unused.intersection(_ASSIGNMENT.findall(text)))
        # A real script has variables of its own.
        if re.search(r"\b(?:export|if|case)\s|\bset -", text):
            names = [name for name in names if name.startswith(REPORTED_PREFIXES) or is_secret_name(name)]
        if names:
            lines.append(f"env_from: {script}: no component gets {', '.join(names)}; add export before each")
    return lines
