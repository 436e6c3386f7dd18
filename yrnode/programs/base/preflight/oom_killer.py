"""Check that a lack of memory does not kill yrnode together with a component."""

from __future__ import annotations

from yrnode.programs.base.preflight.finding import Finding, PreflightContext


def check_group_kill(context: PreflightContext) -> list[Finding]:
    """Warn if an out-of-memory kill ends the whole container.

    Only in a container does the topmost visible control group have this file.
    """
    if context.read_host_file("/sys/fs/cgroup/memory.oom.group").strip() != "1":
        return []
    message = "an out-of-memory kill affects all processes of this container, including yrnode"
    return [Finding.warning("OOM killer", message, "memory.oom.group 0", "set singleProcessOOMKill of the kubelet")]
