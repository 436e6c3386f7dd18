"""The configuration that this node runs, for commands that act on it. The file may be older, newer or invalid.

It is read from the revisions in `state_dir`, so no daemon is needed. Without readable revisions, it is the file.
"""

import argparse
import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.cli.client import DaemonClient, DaemonLocation, locate_daemon
from yrnode.cli.configured_secrets import STATE_TIMEOUT_S
from yrnode.compat.migration.format_mark import reject_later_format
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import secure_cluster
from yrnode.config.file_permissions import find_world_writable_files
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import get_node_directories
from yrnode.config.load import ClusterFile, read_cluster_file, read_file_to_run, read_text
from yrnode.config.local_node import find_interface, identify_node
from yrnode.config.paths import find_file
from yrnode.config.running_cluster import combine_revisions
from yrnode.config.stored_values import assign_hash_seeds
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.revision import Revision, get_number, list_hashes, name_revision
from yrnode.model.spec import ComponentSpec
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.rendering import Renderer
from yrnode.node.revisions.security import keep_generated_key, keep_security
from yrnode.node.revisions.startup import keep_reading
from yrnode.programs.base.spec.host import Host
from yrnode.programs.rollout_targets import select_revision_settings
from yrnode.programs.specs import build_specs, create_host, list_present_scripts
from yrnode.util import threads

_SEEDS_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class RunningConfig:
    """The revisions of the cluster file that this node's components run with.

    `clusters` has them parsed, by ID, and `targets` has the ID of each rollout target. `revisions` are the saved ones
    in use. `is_complete` means that no component here has a revision that cannot be read.
    """

    location: DaemonLocation
    current: Cluster
    clusters: Mapping[str, Cluster]
    targets: Mapping[str, str]
    revisions: tuple[Revision, ...] = ()
    is_complete: bool = True

    @property
    def cluster(self) -> Cluster:
        """The cluster as it runs, with each rollout target as in its own revision."""
        return combine_revisions(self.current, {name: self.clusters[used] for name, used in self.targets.items()})

    def get_target_cluster(self, target: str) -> Cluster:
        return self.clusters[self.targets[target]]

    def reject_writable_files(self) -> None:
        """Raise UsageError if any user can write to a script of `env_from`. Call this before programs are executed.

        The cluster file counts too, because it names `state_dir`.
        """
        scripts = {script for used in self.targets.values() for script in self.clusters[used].env_scripts}
        if lines := find_world_writable_files(Path(self.location.file), *sorted(scripts)):
            raise UsageError(*lines)

    def create_hosts(self, *, skip_missing_scripts: bool = False) -> dict[str, Host]:
        """Return this node's host in each revision that runs. Raises UsageError if a script of `env_from` fails."""
        self.reject_writable_files()
        node = self.location.node
        hosts = {}
        for revision, cluster in self.clusters.items():
            if node in cluster.nodes and revision in self.targets.values():
                scripts = list_present_scripts(cluster) if skip_missing_scripts else None
                hosts[revision] = create_host(merge_current_keys(cluster, self.current), node, os.environ, scripts)
        return hosts

    def build_specs(self, hosts: Mapping[str, Host] | None = None) -> list[ComponentSpec]:
        """Build the specs of this node's components. Without `hosts`, it calls `create_hosts`."""
        specs = list[ComponentSpec]()
        for revision, host in (self.create_hosts() if hosts is None else hosts).items():
            specs += (spec for spec in build_specs(host) if self.targets.get(spec.rollout_target) == revision)
        return sorted(specs, key=lambda spec: spec.tier.order)


def find_running_config(args: argparse.Namespace) -> RunningConfig:
    """Find the configuration that the node of `--config` and `--node` runs, without running any script.

    Raises UsageError if the file is invalid and no revision is saved, or if `state_dir` has a later format.
    """
    location = locate_daemon(args, must_run=False, warn=False)
    reject_later_format(location.state_dir)
    files = RevisionFiles(location.state_dir)
    saved = files.load_state()
    # The file may have another name for this node by now.
    is_named = args.node or os.environ.get("YRNODE_NODE") or saved.file != os.path.abspath(location.file)
    location = location if is_named else replace(location, node=saved.node)
    renderer = Renderer(location.file, location.node, location.state_dir, {}, saved.replacements)
    used = {**_query_target_revisions(location, files), **saved.installed} if saved.current else {}
    revisions = tuple(filter(None, map(files.load_text, sorted({saved.current, *used.values()}))))
    clusters = {}
    for revision in revisions:
        with contextlib.suppress(UsageError):
            clusters[revision.id] = renderer.parse_revision(revision)
    current = clusters.get(saved.current)
    if current is None or (current.cluster, saved.node) != (location.cluster, location.node):
        current = keep_security(read_cluster_file(location.file), location.state_dir).cluster
        revisions = ()
        clusters = {saved.current: current}
        used = {}
    elif own := next((cluster for cluster in (current, *clusters.values()) if saved.node in cluster.nodes), None):
        directories = get_node_directories(merge_current_keys(own, current), saved.node)
        location = replace(location, run_dir=directories.run_dir, log_dir=directories.log_dir)
    targets = dict.fromkeys(select_revision_settings(current, tuple(current.nodes), 0).by_target, saved.current)
    targets |= {name: revision for name, revision in used.items() if revision in clusters}
    is_complete = set(saved.installed.values()) <= {r.id for r in revisions if r.id in clusters}
    return RunningConfig(location, current, clusters, targets, revisions, is_complete)


def find_cluster_of_other_node(args: argparse.Namespace) -> Cluster | None:
    """Return the running cluster if this host is one of its nodes and `--node` names one on another host."""
    own = argparse.Namespace(config=args.config, node=None)
    with contextlib.suppress(UsageError):
        if args.node and args.node != locate_daemon(own, must_run=False, warn=False).node:
            cluster = find_running_config(own).cluster
            if args.node in cluster.nodes and find_interface(cluster.nodes[args.node].address) is None:
                return cluster
    return None


def _query_target_revisions(location: DaemonLocation, files: RevisionFiles) -> dict[str, str]:
    """Read each rollout target's revision ID from the daemon, which alone has those of the groups on other nodes."""
    try:
        targets = DaemonClient(location).get_json("/status")["config"]["targets"]
    except (CommandFailed, UsageError):
        return {}
    ids = {get_number(revision): revision for revision in files.list_ids()}
    return {t["name"]: ids[t["revision"]] for t in targets if t["revision"] in ids and not t["node"]}


def read_file_as_applied(args: argparse.Namespace) -> ClusterFile:
    """Read the cluster file as this node has applied its text, or would apply it. Raises UsageError."""
    found = _read_with_applied_reading(args)
    with contextlib.suppress(OSError, UsageError):
        return threads.call_with_timeout(lambda: _add_current_values(found, args.node), _SEEDS_TIMEOUT_S) or found
    return found


def _add_current_values(found: ClusterFile, node: str | None) -> ClusterFile:
    """Add the generated key, and the hash seeds of the current text. `apply` chooses those of any other text."""
    state_dir = get_node_directories(found.cluster, identify_node(found.cluster, node)).state_dir
    found = replace(found, cluster=keep_generated_key(found.cluster, state_dir))
    files = RevisionFiles(state_dir)
    current = files.load_text(files.load_state().current)
    if current is None or current.text != found.text:
        return found
    return replace(found, cluster=assign_hash_seeds(found.cluster, current.hash_seeds))


def _read_with_applied_reading(args: argparse.Namespace) -> ClusterFile:
    found = read_file_to_run(args.config)
    try:
        state_dir = locate_daemon(args, warn=False).state_dir
        read = threads.call_with_timeout(
            lambda: keep_security(keep_reading(found, state_dir), state_dir), STATE_TIMEOUT_S
        )
        return read or found
    except (OSError, UsageError):
        # This host is no node of the cluster, or the user cannot read its state.
        return replace(found, cluster=secure_cluster(found.cluster, found.path.absolute().parent))


def describe_file_difference(args: argparse.Namespace) -> list[str]:
    """Return one line if this node has a current revision, and the cluster file is another text."""
    file = find_file(args.config)
    try:
        files = RevisionFiles(locate_daemon(args, warn=False).state_dir)
        saved = threads.call_with_timeout(files.load_state, STATE_TIMEOUT_S)
        text = read_text(file)
    except UsageError:
        return []
    if saved is None or not saved.current or saved.current.endswith(list_hashes(text)):
        return []
    return [f"{file} differs from the current {name_revision(saved.current)}; see: yrnode apply --dry-run"]
