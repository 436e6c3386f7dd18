"""The logs of the worker, which writes nothing to stdout, and those of its SDK."""

from __future__ import annotations

from pathlib import Path

from yrnode.model.check_params import WorkerParams
from yrnode.model.spec import ComponentSpec
from yrnode.process.instance_output import read_end

_LOG_TAIL_BYTES = 64 * 1024


def get_log_dir(worker: ComponentSpec) -> Path:
    return worker.working_dir / "datasystem/logs"


def list_newest_logs(worker: ComponentSpec) -> list[Path]:
    """List the newest log file, if there is one."""
    try:
        return sorted(get_log_dir(worker).glob("*INFO.log"), key=lambda path: path.stat().st_mtime)[-1:]
    except OSError:
        return []


def find_log_line(worker: ComponentSpec, text: str, pid: int | None) -> str:
    """Return the last line with this text that the process has written. All instances write to the same file.

    Example: `TIME | I | FILE:LINE | POD | PID:TID | …`.
    """
    for log in list_newest_logs(worker):
        for line in reversed(read_end(log, _LOG_TAIL_BYTES).decode("utf-8", "replace").splitlines()):
            fields = line.split("|", 5)
            if text in line and len(fields) > 5 and fields[4].partition(":")[0].strip() == str(pid):
                return line.strip()
    return ""


def list_client_logs(spec: ComponentSpec) -> list[Path]:
    """Return the logs of the SDK, which runs in the ranks and in the worker's checks."""
    client = spec.get_params("kv", WorkerParams)
    envs = [spec.env, client["env"]] if client else [spec.env]
    directories = {Path(env["DATASYSTEM_CLIENT_LOG_DIR"]) for env in envs if "DATASYSTEM_CLIENT_LOG_DIR" in env}
    # A user may have set another directory, whose files are not ours.
    own = sorted(path for path in directories if path.parent in (spec.working_dir, spec.log_file.parent))
    logs = [Path(client["log"])] if client else []
    return [*logs, *(log for directory in own for log in sorted(directory.glob("*.log")))]
