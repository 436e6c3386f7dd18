"""Export and merge the usage through `yrnode requests`, which owns its format."""

from __future__ import annotations

import subprocess
import tempfile

from yrnode.cli.client import DaemonLocation
from yrnode.deploy.remote.file_arguments import MAX_BACKUP_BYTES
from yrnode.deploy.ssh.connection import get_last_line
from yrnode.model.errors import EXIT_USAGE, CommandFailed, UsageError
from yrnode.model.json_text import parse_object
from yrnode.process.python_command import build_yrnode_command


def export_usage(location: DaemonLocation) -> tuple[bytes, list[str]]:
    """Return the usage of the cluster, and the gaps in it. A failure is a gap, since the keys are worth saving."""
    try:
        usage = _run_requests(location, "--export")
    except (CommandFailed, UsageError) as e:
        return b"", [f"the usage: {e}"]
    missing = parse_object(usage[: usage.find(b"\n")]).get("missing_nodes", {})
    return usage, [f"the latest usage of {node}: {reason}" for node, reason in missing.items()]


def merge_usage(location: DaemonLocation, usage: bytes) -> int:
    """Add the usage to that of this node, which passes it on. Return the number of new entries."""
    return int(parse_object(_run_requests(location, "--merge", "-ojson", data=usage))["changed"]) if usage else 0


def _run_requests(location: DaemonLocation, *options: str, data: bytes = b"") -> bytes:
    argv = build_yrnode_command("requests", *options, f"--config={location.file}", f"--node={location.node}")
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        code = subprocess.run(argv, input=data, stdout=output, stderr=errors, check=False).returncode
        result = errors if code else output
        if result.tell() > MAX_BACKUP_BYTES:
            raise CommandFailed(f"it exceeds the limit of {MAX_BACKUP_BYTES // 1024**2} MB")
        result.seek(0)
        content = result.read()
    if not code:
        return content
    problem = get_last_line(content.decode(errors="replace")) or f"yrnode requests exited with {code}"
    raise UsageError(problem) if code == EXIT_USAGE else CommandFailed(problem)
