"""Find the configuration that a daemon starts with: the revisions in `state_dir`, or else its cluster file."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.compat.migration.format_mark import read_file, reject_later_format
from yrnode.compat.migration.revision_text import parse_revision_text
from yrnode.config.cluster import Cluster
from yrnode.config.decoding import clean_text
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.config.layout import get_first_node, get_node_directories
from yrnode.config.load import ClusterFile, read_cluster_file, read_text
from yrnode.config.local_node import identify_node
from yrnode.config.own_image import IMAGE_ID_VARIABLE, read_image_stage, read_own_image
from yrnode.config.paths import FIRST_REVISION_FILE, find_file
from yrnode.config.renamed_nodes import describe_renaming, find_new_name
from yrnode.config.yaml import list_texts, parse_yaml
from yrnode.model.errors import UsageError
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import FIRST_READING, Revision, RevisionCheck, list_hashes
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions, hash_scripts
from yrnode.node.revisions.installation import install_saved_revisions
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rank_keys import load_with_keys
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.security import had_first_format, keep_security
from yrnode.node.state import NodeState
from yrnode.programs.known_secrets import KnownSecrets

WaitForMount = Callable[[str, Path], None]


@dataclass(frozen=True)
class LocalConfig:
    """The configuration that this node has on its own disk.

    `saved.current` is empty if `current` is only the file. `cluster`: the newest revision that has this node, for its
    address and directories. `file_error`: why the file is not used, if it is refused.
    """

    renderer: Renderer
    saved: SavedRevisions
    current: Revision
    cluster: Cluster
    file_error: str = ""

    @property
    def is_in_use(self) -> bool:
        """Whether no component here waits for a rollout. Otherwise the current revision may be a faulty one."""
        return set(self.saved.installed.values()) <= {self.current.id}

    @property
    def may_create_cluster(self) -> bool:
        """Whether its file may become the first revision. Any other node with an empty disk gets that from etcd."""
        return not self.saved.current and self.renderer.node == get_first_node(self.cluster)

    def leave_open(self) -> LocalConfig:
        """Return the configuration of a first start for a cluster that is not secured."""
        current = replace(self.current, is_secured=False, is_filtered=False)
        return replace(self, current=current, cluster=self.renderer.parse_file(current, self.renderer.file).cluster)


def find_local_config(
    config: str | None, node: str | None, wait_for_mount: WaitForMount = lambda *_: None
) -> LocalConfig:
    """Find the configuration for `--config` and `--node`, without running a script.

    Raises UsageError if the file is invalid and no revision is saved.
    """
    file = find_file(config)
    try:
        found = read_cluster_file(file)
        # It may contain the node's name.
        wait_for_mount("state_dir", found.cluster.state_dir)
        name = identify_node(found.cluster, node, prefer_saved=True)
        state_dir = get_node_directories(found.cluster, name).state_dir
        wait_for_mount("state_dir", state_dir)
        if problem := describe_new_name(found.cluster, name, state_dir):
            raise UsageError(f"{file}: {problem}")
    except UsageError as e:
        # An edit that was never applied must not keep the node from starting.
        if local := _find_without_file(os.path.abspath(file), node or os.environ.get("YRNODE_NODE"), wait_for_mount):
            return replace(local, file_error=e.lines[0])
        raise
    renderer = Renderer(os.path.abspath(file), name, state_dir, os.environ)
    local = _load_saved(renderer)
    if local is None:
        found = keep_security(keep_reading(found, renderer.state_dir), renderer.state_dir)
        origin = f"the first start on {name}"
        first = Revision(_read_first_number(state_dir), found.text, origin, time.time(), reading=found.reading)
        first = replace(first, key_digests=None if had_first_format(renderer.state_dir) else {})
        router = found.cluster.router
        guards_entry = router is None or not router.is_left_open
        first = replace(first, guards_entry=guards_entry, is_secured=found.cluster.is_secured)
        first = replace(first, is_filtered=not had_first_format(renderer.state_dir))
        return LocalConfig(renderer, SavedRevisions(), first, found.cluster)
    if local.cluster.cluster != found.cluster.cluster:
        problem = f"{renderer.state_dir} belongs to cluster {local.cluster.cluster}"
        raise UsageError(f"{file}: cluster: {problem}; set that name, or use a different state_dir")
    return local


def _read_first_number(state_dir: Path) -> int:
    """Return the number that the node's file gets if it creates a cluster."""
    text = read_file(state_dir / FIRST_REVISION_FILE).strip()
    return int(text) if re.fullmatch(rb"[1-9][0-9]{0,5}", text) else 1


def describe_new_name(cluster: Cluster, node: str, state_dir: Path) -> str:
    """Return why `node` is refused as the new name of the node whose state is saved here, or an empty string."""
    saved = RevisionFiles(state_dir).load_state()
    if saved.node in ("", node):
        return ""
    local = _load_saved(Renderer(saved.file, saved.node, state_dir, os.environ))
    if local is None:
        return ""
    current = local.renderer.parse_placed(local.current, saved.file)
    if current.cluster != cluster.cluster or find_new_name(current, cluster, saved.node) != node:
        return ""
    problem = describe_renaming(current, cluster, current.nodes.keys() - {saved.node})
    # A node that was off during its removal has not saved that revision.
    return f"{problem}. If {saved.node} has left the cluster already, only move {state_dir} away"


def keep_reading(found: ClusterFile, state_dir: Path) -> ClusterFile:
    """Return the file as the node reads it: a text that it has run keeps its meaning. Raises UsageError."""
    if found.is_read_alike:
        return found
    saved = _find_saved_revision(found.text, state_dir)
    if saved is None:
        return found
    # These marks belong to the cluster, and not to a text (`keep_security`).
    unmarked = replace(saved, is_secured=False, is_filtered=True)
    return parse_revision_text(unmarked, str(found.path), found.path.absolute().parent)


def _find_saved_revision(text: str, state_dir: Path) -> Revision | None:
    """Return the newest one that has the text."""
    files = RevisionFiles(state_dir)
    hashes = list_hashes(text)
    try:
        known = files.list_ids()
        if not known and had_first_format(state_dir):
            # Format 1 has no revisions, so the file stands for what has run.
            return Revision(1, text, reading=FIRST_READING, guards_entry=False)
        return next(filter(None, (files.load_text(each) for each in known if each.endswith(hashes))), None)
    except PermissionError:
        # No daemon starts with such a directory, and the host checks name the cause.
        return None


def _find_without_file(file: str, node: str | None, wait_for_mount: WaitForMount) -> LocalConfig | None:
    """Try the directories that the text mentions. One counts if its daemon was started with this file."""
    text = ""
    found = []
    with contextlib.suppress(UsageError):
        text = clean_text(read_text(file))
    mentioned = re.findall(r"""state_dir["']?:[ \t]*["']?([\w./-]+)""", text)
    with contextlib.suppress(UsageError):
        texts = list_texts(parse_yaml(text.encode(), file, is_stored=True).data)
        mentioned += [value for path, value in texts if path[-1:] == ("state_dir",)]
    paths = (*mentioned, Cluster.model_fields["state_dir"].default)
    for state_dir in {Path(os.path.normpath(Path(file).parent / path)) for path in paths}:
        wait_for_mount("state_dir", state_dir)
        saved = RevisionFiles(state_dir).load_state()
        if saved.file == file and node in (None, saved.node):
            found.append(Renderer(file, saved.node, state_dir, os.environ))
    return _load_saved(found[0]) if len(found) == 1 else None


def _load_saved(renderer: Renderer) -> LocalConfig | None:
    reject_later_format(renderer.state_dir)
    files = RevisionFiles(renderer.state_dir)
    saved = files.load_state()
    if saved.node != renderer.node or (current := files.load_text(saved.current)) is None:
        return None
    renderer = replace(renderer, replacements=saved.replacements)
    # With a revision that it cannot read, the node starts from its file.
    with contextlib.suppress(UsageError):
        newest = renderer.parse_revision(current)
        older = map(renderer.parse_revision, filter(None, map(files.load_text, files.list_ids())))
        for cluster in itertools.chain([newest], older):
            if renderer.node in cluster.nodes:
                return LocalConfig(renderer, saved, current, merge_current_keys(cluster, newest))
    return None


def load_revisions(local: LocalConfig) -> dict[str, LoadedRevision]:
    """Load the current revision, and those of the components that may run."""
    renderer = local.renderer
    files = RevisionFiles(local.renderer.state_dir)
    parsed = None if local.saved.current else local.cluster
    loaded = {local.current.id: load_with_keys(renderer, local.current, parsed)}
    for revision in filter(None, map(files.load_text, set(local.saved.installed.values()) - loaded.keys())):
        with contextlib.suppress(UsageError):
            loaded[revision.id] = load_with_keys(renderer, revision)
    return loaded


def create_library(
    local: LocalConfig, loaded: Mapping[str, LoadedRevision], secrets: KnownSecrets
) -> RevisionLibrary:
    """Create the state of the node, with the components that an earlier daemon may have left running."""
    now = time.monotonic()
    current = local.current.id
    saved = local.saved
    state = NodeState({}, node_name=local.renderer.node, redact=secrets, etcd_status_since=now)
    library = RevisionLibrary(local.renderer, state, secrets, loaded)
    library.scripts_digest = saved.scripts_digest or hash_scripts(loaded[current].cluster.env_scripts)
    prepared = library.render_revisions(loaded, current)
    if current in prepared.unavailable:
        raise UsageError(prepared.unavailable[current])
    # The checks before the start have covered a revision that is in use, except on a spare.
    is_spare = local.renderer.node in loaded[current].cluster.spares.nodes
    check = RevisionCheck(current if local.is_in_use and not is_spare else "")
    image_id = local.renderer.caller_env.get(IMAGE_ID_VARIABLE, "")
    state.revisions = RevisionView(
        current,
        is_provisional=not saved.current,
        rendered=prepared.rendered,
        unavailable=prepared.unavailable,
        rollouts=saved.rollouts,
        check=check,
        check_limits=saved.check_limits,
        replacements=saved.replacements,
        own_image=read_own_image(local.renderer.caller_env),
        own_image_id=image_id,
        image_stage=read_image_stage(image_id),
    )
    install_saved_revisions(state, saved.installed, now)
    return library
