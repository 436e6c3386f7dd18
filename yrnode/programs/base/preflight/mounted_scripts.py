"""Find a script of `env_from` that the host has replaced, while this container has the mount of the old file.

The command `yrnode` compares all mounts, but only on its own host. This check lets the other nodes report too.
"""

from __future__ import annotations

import os

from yrnode.config.own_image import read_own_image
from yrnode.process.paths import parse_mounts
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "mounted scripts"


def check_mounted_scripts(context: PreflightContext) -> list[Finding]:
    # Kubernetes replaces all files of a ConfigMap at each change, so only containers of `yrnode deploy` count.
    if not read_own_image(os.environ):
        return []
    lines = context.read_host_file("/proc/self/mountinfo").splitlines()
    deleted = parse_mounts("\n".join(line for line in lines if "//deleted " in line))
    advice = "if the content differs, restart the container, which also restarts its ranks"
    return [
        Finding.warning(NAME, f"the container still has the old {script}, which the host has replaced", "", advice)
        for script in context.host.cluster.env_from
        if str(script) in deleted
    ]
