"""`yrnode apply --local`: saves a revision on a stopped node, for the keys that running processes hold."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from yrnode.cli.changes import format_changes, print_progress
from yrnode.cli.control import require_confirmation
from yrnode.cli.table import print_json, print_warnings
from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_clusters, format_config_change
from yrnode.config.etcd_access import INSTALL_COMMAND, OUTAGE, describe_opening, describe_securing
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.layout import get_etcd_peer_urls, get_node_directories
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.revision import Revision, RolloutRequest, name_revision
from yrnode.node.key_files import KeyFiles
from yrnode.node.operator.api_keys import evaluate_scripts, inherit_key_digests, keep_closed, list_key_warnings
from yrnode.node.operator.apply import reject_closed_entry, reject_fixed_changes, reject_redacted_secrets
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.security import lacks_default_certificates
from yrnode.node.revisions.startup import LocalConfig, find_local_config
from yrnode.process.lock import is_node_locked, lock_node
from yrnode.programs.base.preflight.directories import is_node_running
from yrnode.programs.etcd import etcd_data_dir
from yrnode.programs.etcd.etcd_data_dir import MEMBERSHIP_FILE
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.spec.hash_seeds import choose_hash_seeds, has_overriding_program
from yrnode.store.connect import describe_missing_certificates
from yrnode.util.operator_name import describe_own_user

if TYPE_CHECKING:
    from yrnode.interface.commands import LocalApplyJson


def apply_locally(args: argparse.Namespace, file: str = "", text: str = "") -> int:
    """Save `text` as a revision. Without it, the current text is saved again."""
    local = find_local_config(args.config, args.node)
    renderer = local.renderer
    current = local.current
    file, text = (file, text) if text else (name_revision(current.id), current.text)
    secures = args.secure and not current.is_secured
    is_changed = text != current.text or secures
    if not local.saved.current and is_changed:
        raise UsageError(f"apply --local: node {renderer.node} has no revision yet; it starts from {renderer.file}")
    # The plan for --secure is read before the stop that it names.
    if not (args.secure and (args.dry_run or not is_changed)) and _is_running(local):
        raise CommandFailed(
            "apply --local: yrnode or its components run on this node; first run: systemctl stop yrnode"
        )
    applied_by = describe_own_user(renderer.node)
    revision = Revision(current.number + is_changed, text, applied_by, time.time(), current.scripts_changed_in)
    revision = replace(revision, is_secured=current.is_secured or args.secure, generated_key=current.generated_key)
    old = renderer.parse_placed(current, file)
    revision = replace(revision, is_filtered=LoadedRevision(current, old).passes_on_filter)
    files = RevisionFiles(renderer.state_dir)
    saved = filter(None, map(files.load_text, reversed(files.list_ids())))
    revision = renderer.interpret_text(revision, [*saved, current], file)
    reject_redacted_secrets(renderer, current, revision, file)
    print_warnings(renderer.parse_file(revision, file).warnings)
    revision = renderer.mark_replacements(revision, old, file)
    new = renderer.parse_placed(revision, file)
    revision = inherit_key_digests(revision, current, old, new)
    key_lines: list[str] = []
    if text != current.text:
        loaded = renderer.load_revision(current, old)
        reject_closed_entry(loaded, new, file)
        key_lines = _compare_api_keys(renderer, LoadedRevision(revision, new), loaded, file)
    # Each node decides this alone, and all must arrive at the same ID.
    if current.hash_seeds and not has_overriding_program(new, renderer.caller_env):
        revision = replace(revision, hash_seeds=choose_hash_seeds(new, revision.id, old))
    reject_fixed_changes(old, new, file, is_stopped=True)
    changes = [format_config_change(change) for change in diff_clusters(old, new)]
    renderer.render_revision(LoadedRevision(revision, new), LoadedRevision(revision, new))
    title = (
        f"{file}, compared with revision {current.number}:"
        if is_changed
        else f"no change: {file} equals revision {current.number}"
    )
    print_progress(args, title, *format_changes(changes), *(f"  {line}" for line in key_lines))
    if warning := describe_opening(old, new):
        print_progress(args, f"warning: {warning}")
    if secures:
        print_progress(args, *describe_securing(old, new), OUTAGE)
    missing = is_changed and not creates_certificates(new) and lacks_default_certificates(new)
    if missing and args.dry_run:
        print_progress(args, f"before the stop, create and copy the certificates on one node: {INSTALL_COMMAND}")
    elif missing:
        raise UsageError(describe_missing_certificates(new, f" --config {shlex.quote(file)}" if args.file else ""))
    if needs_new_etcd := _needs_new_etcd(old, new, renderer.node):
        print_progress(
            args, "etcd's members change: its data is moved aside, and the nodes write theirs to a new etcd"
        )
        if new.etcd.auth:
            print_progress(args, "  the new etcd is open until you create its users and enable authentication again")
    if is_changed and not args.dry_run:
        require_confirmation(args, "apply", f"Apply as revision {revision.number} on this node?")
        with lock_node(renderer.state_dir):
            if needs_new_etcd:
                _set_etcd_aside(renderer.keep_state_dir(new), renderer.node)
            _save_revision(local, revision)
        print_progress(
            args,
            f"revision {revision.number} is current on {renderer.node}.",
            "Next: the same on every other node; start yrnode on all; yrnode rollout",
        )
    result: LocalApplyJson = {"file": file, "changed": is_changed, "revision": revision.number, "changes": changes}
    print_json(args, result)
    return 0


def _compare_api_keys(renderer: Renderer, new: LoadedRevision, current: LoadedRevision, file: str) -> list[str]:
    """Return the plan's lines about API keys. Raises UsageError if the file would open a cluster with named keys."""
    new = evaluate_scripts(renderer, new, current)
    keys = KeyFiles(renderer.state_dir).load()
    # Each node would generate another key.
    if keys and keep_closed(new, current, keys, file, is_rollback=False) is not new:
        advice = "keep the key now, and remove it with yrnode apply while the cluster runs"
        raise UsageError(f"{file}: it removes the API key of ranks, and the cluster has named keys; {advice}")
    files = RevisionFiles(renderer.state_dir)
    known = list(filter(None, map(files.load_text, reversed(files.list_ids()))))
    return list(list_key_warnings(renderer, new, current, known))


def _is_running(local: LocalConfig) -> bool:
    host = create_host(local.cluster, local.renderer.node, {}, scripts=())
    return is_node_locked(local.renderer.state_dir) or is_node_running(host)


def _needs_new_etcd(old: Cluster, new: Cluster, node: str) -> bool:
    """Return whether the node's etcd member needs new data, because the peer addresses change.

    A member takes the addresses of the others from its data, and would never reach a quorum.
    """
    before = get_etcd_peer_urls(old)
    after = get_etcd_peer_urls(new)
    return node in after and before != after and max(len(before), len(after)) > 1


def _set_etcd_aside(cluster: Cluster, node: str) -> None:
    directories = get_node_directories(cluster, node)
    if problem := etcd_data_dir.find_other_owner(directories.etcd_data_dir, cluster.cluster, node):
        raise CommandFailed(f"apply --local: {problem}")
    with contextlib.suppress(FileNotFoundError):
        etcd_data_dir.set_data_aside(directories.etcd_data_dir)
    (directories.state_dir / MEMBERSHIP_FILE).unlink(missing_ok=True)


def _save_revision(local: LocalConfig, revision: Revision) -> None:
    """Save the revision as the current one.

    The etcd component switches to it at once, because no rollout is possible without etcd.
    """
    files = RevisionFiles(local.renderer.state_dir)
    saved = local.saved
    rollouts = dict(saved.rollouts)
    if state := rollouts.get(ETCD_COMPONENT):
        rollouts[ETCD_COMPONENT] = state.roll_out(RolloutRequest(revision.id, state.attempt))
    files.save_text(revision)
    files.save_state(replace(saved, current=revision.id, rollouts=rollouts, scripts_digest=""))
