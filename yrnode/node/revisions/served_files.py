"""Find out from `state_dir` whether a target has served with a cluster file, so that no refusal keeps it down."""

from __future__ import annotations

import os
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.persisted_state import read_group_record
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.rendering import LoadedRevision, Renderer


def has_served(state_dir: Path, text: str, target: str) -> bool:
    """Whether the target has been ready with this text of the cluster file. The call blocks.

    A revision that leaves the target as it is needs no rollout, so the target's state never names it. It counts if
    it is the last one that this node has accepted.
    """
    files = RevisionFiles(state_dir)
    try:
        saved = files.load_state()
        served = _list_served(state_dir, saved, target)
        if any(revision.text == text for revision in served):
            return True
        accepted = files.load_text(saved.last_accepted)
        if accepted is None or accepted.text != text:
            return False
        renderer = Renderer(saved.file, saved.node, state_dir, os.environ, saved.replacements)
        return any(_has_equal_settings(renderer, target, revision, accepted) for revision in served)
    except (PermissionError, UsageError):
        return False


def find_served_cluster(state_dir: Path, target: str) -> Cluster | None:
    """Return the cluster with which the target was last ready. The call blocks."""
    try:
        saved = RevisionFiles(state_dir).load_state()
        served = _list_served(state_dir, saved, target)
        renderer = Renderer(saved.file, saved.node, state_dir, os.environ, saved.replacements)
        return renderer.parse_revision(served[-1]) if served else None
    except (PermissionError, UsageError):
        return None


def _list_served(state_dir: Path, saved: SavedRevisions, target: str) -> list[Revision]:
    """List the target's good revision, and then the last one with which it was ready."""
    record = read_group_record(state_dir, target)
    rollout = record.rollout if record else saved.rollouts.get(target)
    ids = (rollout.good, rollout.last_served) if rollout else ()
    return list(filter(None, map(RevisionFiles(state_dir).load_text, ids)))


def _has_equal_settings(renderer: Renderer, target: str, older: Revision, newer: Revision) -> bool:
    old, new = (LoadedRevision(revision, renderer.parse_revision(revision)) for revision in (older, newer))
    digests = [each.select_settings(new).compute_digests().get(target) for each in (old, new)]
    return digests[0] == digests[1]
