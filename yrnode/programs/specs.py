"""All components of one node, from the cluster file."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.fields import EnvSource
from yrnode.config.layout import get_node_directories
from yrnode.config.local_node import find_interface
from yrnode.config.port_filter import list_etcd_hosts
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.process.lock import is_node_locked
from yrnode.process.log_rotation import list_rotated_files
from yrnode.programs import health_checks
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.base.spec import environment
from yrnode.programs.base.spec.copied_datasystem import find_copied_datasystem
from yrnode.programs.base.spec.datasystem_release import select_release
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.host_values import evaluate_sources, list_commands
from yrnode.programs.filter_rules import add_filter_group
from yrnode.programs.registry import PROGRAMS
from yrnode.programs.router.client_keys import list_client_keys
from yrnode.programs.saved_keys import SavedKeys, keep_keys, load_saved_keys
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.util import threads

STATE_TIMEOUT_S = 2.0


def create_host(
    cluster: Cluster, node: str, caller_env: Mapping[str, str], scripts: Sequence[EnvSource] | None = None
) -> Host:
    """Evaluate `env_from`, and return the node's host.

    `caller_env`: yrnode's own environment. `scripts`: the entries of `env_from` that run, by default all.

    The variable of any other command gets a placeholder. UsageError if an entry fails.
    """
    return create_hosts(cluster, [node], caller_env, scripts)[0]


def create_hosts(
    cluster: Cluster, nodes: Sequence[str], caller_env: Mapping[str, str], scripts: Sequence[EnvSource] | None = None
) -> list[Host]:
    """Evaluate `env_from` once, and return the hosts of several nodes."""
    env = environment.filter_environment(caller_env, engine=True)
    sources = cluster.env_from if scripts is None else scripts
    saved, own_key = _load_keys_for_command(cluster, nodes[0], caller_env)
    engine_env = evaluate_engine_env(cluster, sources, env, own_key)
    skipped = [name for name, _ in list_commands([entry for entry in cluster.env_from if entry not in sources])]
    cluster = select_release(keep_keys(cluster, engine_env, saved), caller_env)
    copied = find_copied_datasystem(cluster, caller_env)
    hosts = []
    for node in nodes:
        nic = cluster.nodes[node].nic or find_interface(cluster.nodes[node].address)
        placeholders = {name: f"<{name} on {node}>" for name in skipped}
        hosts.append(Host(cluster, node, caller_env, engine_env | placeholders, nic, copied))
    return hosts


def _load_keys_for_command(
    cluster: Cluster, node: str, caller_env: Mapping[str, str]
) -> tuple[SavedKeys, str | None]:
    """Return the node's saved keys, and the key of the daemon's environment. The mount of `state_dir` may hang."""
    state_dir = get_node_directories(cluster, node).state_dir

    def load() -> tuple[SavedKeys, str | None]:
        saved = load_saved_keys(state_dir)
        with contextlib.suppress(OSError):
            # Beside a running daemon, the command's own key may be that of a client.
            if is_node_locked(state_dir):
                return saved, saved.of_daemon or None
        own_key = caller_env.get(API_KEY_VARIABLE)
        return saved, own_key or saved.of_daemon or own_key

    return threads.call_with_timeout(load, STATE_TIMEOUT_S) or (SavedKeys(), None)


def evaluate_engine_env(
    cluster: Cluster, sources: Sequence[EnvSource], env: Mapping[str, str], own_key: str | None
) -> dict[str, str]:
    """Return the environment after these entries of `env_from`.

    Its API key is the first of: that of `env_from`, `own_key` from the daemon's environment, and the generated one.
    """
    own = {} if own_key is None else {API_KEY_VARIABLE: own_key}
    return add_generated_key(cluster, evaluate_sources(sources, cluster.bin.vllm, {**env, **own}))


def add_generated_key(cluster: Cluster, engine_env: Mapping[str, str]) -> dict[str, str]:
    is_needed = cluster.generated_key and not engine_env.get(API_KEY_VARIABLE)
    return {**engine_env, API_KEY_VARIABLE: cluster.generated_key} if is_needed else dict(engine_env)


def list_present_scripts(cluster: Cluster) -> list[Path]:
    """List the entries of `env_from` that can run on a host which is not the node."""
    return [script for script in cluster.env_scripts if script.exists()]


def build_specs(host: Host, programs: Sequence[Program] = (), *, with_dormant: bool = False) -> list[ComponentSpec]:
    """Build the components of all programs, or of these, in the order in which they start.

    UsageError for unknown checks, and for what the router does not support.
    """
    cluster = host.cluster
    health_checks.reject_unknown_checks(cluster)
    specs = [
        add_filter_group(host, spec) if program.has_inner_ports(cluster, spec) else spec
        for program in programs or PROGRAMS.values()
        for spec in program.build_specs(host)
    ]
    return [
        health_checks.apply_check_settings(cluster, spec) for spec in specs if with_dormant or not spec.is_dormant
    ]


def list_external_hosts(cluster: Cluster, specs: Iterable[ComponentSpec]) -> set[str]:
    """Return the hosts of the services that these components use, which the port filter allows. Blocks."""
    used = (host for spec in specs for host in PROGRAMS[spec.kind].list_external_hosts(spec))
    return {*list_etcd_hosts(cluster), *used}


def list_output_files(spec: ComponentSpec) -> list[Path]:
    """Return the log files of a component, oldest first."""
    return [*list_rotated_files(spec.log_file), spec.log_file, *PROGRAMS[spec.kind].list_newest_logs(spec)]


def list_own_log_dirs(spec: ComponentSpec) -> list[Path]:
    return PROGRAMS[spec.kind].list_log_dirs(spec)


def list_client_logs(spec: ComponentSpec) -> list[Path]:
    return PROGRAMS[spec.kind].list_client_logs(spec)


def explain_exit(ended: UnexpectedExit) -> Cause:
    return PROGRAMS[ended.spec.kind].explain_exit(ended)


def collect_client_keys(cluster: Cluster, engine_env: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Return the API keys for the clients of each group, also of those on other nodes."""
    return {name: list_client_keys(cluster, name, engine_env) for name in cluster.groups}
