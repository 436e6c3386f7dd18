"""Load a revision for the daemon, with the API keys that it was applied with. The calls block: they run scripts."""

from __future__ import annotations

from dataclasses import replace

from yrnode.compat.migration.rank_keys import restore_key_variables
from yrnode.config.cluster import Cluster
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.node.revisions.served_files import has_served
from yrnode.programs import key_sources
from yrnode.programs.host_checks import list_missing_keys
from yrnode.programs.saved_keys import digest_keys, load_saved_keys
from yrnode.programs.specs import add_generated_key


def load_with_keys(renderer: Renderer, revision: Revision, cluster: Cluster | None = None) -> LoadedRevision:
    """Load the revision as `Renderer.load_revision` does, and find its keys.

    A missing key counts as a failed script unless the text has served. So no relay opens its endpoint, and the
    scripts run again until the key is there.
    """
    cluster = cluster or renderer.parse_revision(revision)
    file_times = key_sources.read_file_times(key_sources.list_source_files(cluster))
    loaded = replace(renderer.load_revision(revision, cluster), file_times=file_times)
    if loaded.error or renderer.node not in loaded.cluster.nodes:
        return loaded
    loaded = replace(loaded, source_keys=read_source_keys(renderer, loaded))
    problems = list_missing_keys(renderer.create_key_host(loaded))
    if problems and not any(has_served(renderer.state_dir, revision.text, each.target) for each in problems):
        return replace(loaded, error=f"{problems[0].name}: {problems[0].message}; {problems[0].advice}")
    return _take_source_keys(renderer, loaded)


def read_source_keys(renderer: Renderer, loaded: LoadedRevision) -> dict[str, str]:
    """Return by group the digest of the keys that the sources give, for the groups whose keys this node needs."""
    if loaded.error or renderer.node not in loaded.cluster.nodes:
        return {}
    return key_sources.digest_needed_keys(renderer.create_key_host(loaded))


def _take_source_keys(renderer: Renderer, loaded: LoadedRevision) -> LoadedRevision:
    """Make the keys of the sources those of the groups for which the revision has no digest."""
    revision, cluster, env = loaded.revision, loaded.cluster, loaded.engine_env
    if revision.key_digests is None:
        has_run = bool(RevisionFiles(renderer.state_dir).load_state().current)
        saved = load_saved_keys(renderer.state_dir)
        env = restore_key_variables(cluster, env, saved, renderer.own_key, has_run=has_run)
        env = add_generated_key(cluster, env)
    keys = key_sources.collect_keys(cluster, env)
    found = {name: digest_keys(each) for name, each in keys.items() if each or name in loaded.source_keys}
    digests = {**found, **(revision.key_digests or {})}
    own_keys = tuple({each for name, each in keys.items() if digest_keys(each) == digests.get(name)})
    return renderer.keep_keys(replace(loaded, revision=replace(revision, key_digests=digests), own_keys=own_keys))
