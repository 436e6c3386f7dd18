"""Load a revision for the daemon, which must not start a target from it while an API key is missing."""

from __future__ import annotations

from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.served_files import has_served
from yrnode.programs.host_checks import list_missing_keys


def load_with_keys(renderer: Renderer, revision: Revision, cluster: Cluster | None = None) -> LoadedRevision:
    """Load the revision as `Renderer.load_revision` does. The call blocks.

    A missing key counts as a failed script unless the text has served. So no relay opens its endpoint, and the
    scripts run again until the key is there.
    """
    loaded = renderer.load_revision(revision, cluster)
    if loaded.error or renderer.node not in loaded.cluster.nodes:
        return loaded
    problems = list_missing_keys(renderer.create_host(loaded, loaded.cluster))
    if not problems or any(has_served(renderer.state_dir, revision.text, each.target) for each in problems):
        return loaded
    return replace(loaded, error=f"{problems[0].name}: {problems[0].message}; {problems[0].advice}")
