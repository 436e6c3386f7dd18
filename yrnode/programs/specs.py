"""All components of one node, from the cluster file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.local_node import find_interface
from yrnode.host import environment
from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.process.exit import ProcessExit
from yrnode.process.log_rotation import list_rotated_files
from yrnode.programs import check_settings
from yrnode.programs.base.program import UnexpectedExit
from yrnode.programs.datasystem import worker_spec
from yrnode.programs.registry import PROGRAMS


def create_host(
    cluster: Cluster, node: str, caller_env: Mapping[str, str], scripts: Sequence[Path] | None = None
) -> Host:
    """`caller_env`: yrnode's own environment. `scripts`: default `env_from`. UsageError if a script fails."""
    env = environment.filter_environment(caller_env, engine=True)
    engine_env = environment.source_scripts(cluster.env_from if scripts is None else scripts, env)
    config = cluster.nodes[node]
    return Host(cluster, node, caller_env, engine_env, config.nic or find_interface(config.address))


def build_specs(host: Host) -> list[ComponentSpec]:
    """In the order in which they start. UsageError for unknown checks, and for what the router does not support."""
    cluster = host.cluster
    check_settings.reject_unknown_checks(cluster)
    specs = [spec for program in PROGRAMS.values() for spec in program.build_specs(host)]
    return [check_settings.apply_check_settings(cluster, spec) for spec in specs]


def list_output_files(spec: ComponentSpec) -> list[Path]:
    """The log files of a component, oldest first."""
    newest = [log for directory in list_own_log_dirs(spec) if (log := worker_spec.find_newest_log(directory))]
    return [*list_rotated_files(spec.log_file), spec.log_file, *newest]


def list_own_log_dirs(spec: ComponentSpec) -> list[Path]:
    """Directories with logs that a component writes and rotates itself."""
    return [spec.working_dir / "datasystem/logs"] if spec.kind == "worker" else []


def list_client_logs(spec: ComponentSpec) -> list[Path]:
    """The logs of the datasystem's SDK, which runs in the ranks and in the worker's checks."""
    envs = [spec.env, *(check.params.get("env", {}) for check in spec.checks)]
    directories = {Path(env["DATASYSTEM_CLIENT_LOG_DIR"]) for env in envs if "DATASYSTEM_CLIENT_LOG_DIR" in env}
    # A user may have set another directory, whose files are not ours.
    own = sorted(path for path in directories if path.parent in (spec.working_dir, spec.log_file.parent))
    logs = {Path(check.params["log"]) for check in spec.checks if "log" in check.params}
    return [*sorted(logs), *(log for directory in own for log in sorted(directory.glob("*.log")))]


def explain_exit(
    spec: ComponentSpec, process_exit: ProcessExit, ready: bool, lines: list[str], pid: int | None = None
) -> Cause:
    """The cause of an unexpected exit. `lines`: the end of the instance's output. `pid`: its main process."""
    return PROGRAMS[spec.kind].explain_exit(UnexpectedExit(spec, process_exit, ready, lines, pid))
