"""Name the API keys of the cluster file, and describe how two revisions differ in them. No text has a key.

The calls block, because they read vLLM's config files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence

from yrnode.config.cluster import Cluster
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.revision import Revision
from yrnode.model.text import WARNING_MARK, shorten_names
from yrnode.node.revisions.rendering import LoadedRevision, Renderer
from yrnode.programs.specs import collect_client_keys
from yrnode.relay.protocol.client_key import name_file_key


def collect_file_keys(cluster: Cluster, engine_env: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the groups that accept each key, by the key's name, in the order of the file."""
    by_group = collect_client_keys(cluster, engine_env).items()
    pairs = ((key, group) for group, keys in by_group for key in dict.fromkeys(keys))
    return group_pairs((name_file_key(key), group) for key, group in pairs if key != cluster.generated_key)


def compare_keys(
    renderer: Renderer, old: Cluster, new: Cluster, earlier: Sequence[Revision], loaded: Collection[LoadedRevision]
) -> Iterator[str]:
    """Yield a line for the keys that `new` adds, brings back and removes. `earlier`: oldest first.

    No script runs. Their keys count only if `loaded` has the results of both revisions' scripts.
    """
    found = [_find_environment(cluster, loaded) for cluster in (old, new)]
    old_env, new_env = (env or {} if None not in found else {} for env in found)
    old_keys, new_keys = collect_file_keys(old, old_env), collect_file_keys(new, new_env)
    added = [name for name in new_keys if name not in old_keys]
    last_used: dict[str, int] = {}
    for revision in earlier if added else ():
        with contextlib.suppress(UsageError):
            cluster = renderer.parse_revision(revision)
            # With the present scripts, an earlier revision has had the key from before their edit.
            has_returned = cluster.env_from == new.env_from != old.env_from
            last_used |= dict.fromkeys(collect_file_keys(cluster, new_env if has_returned else {}), revision.number)
    for number, names in group_pairs((last_used.get(name, 0), name) for name in added).items():
        if number:
            yield f"{WARNING_MARK}brings back {_format_keys(names)}, removed after revision {number}"
        else:
            yield f"adds {_format_keys(names)}"
    if removed := [name for name in old_keys if name not in new_keys]:
        yield f"removes {_format_keys(removed)}"


def _find_environment(cluster: Cluster, loaded: Collection[LoadedRevision]) -> Mapping[str, str] | None:
    """Return the result of the cluster's scripts without a generated key, or None if it is unknown."""
    same = [each for each in loaded if each.cluster.env_from == cluster.env_from]
    source = next((each for each in same if each.cluster is cluster), same[0] if same else None)
    if source is None or source.error:
        return None
    return {name: value for name, value in source.engine_env.items() if value != source.revision.generated_key}


def _format_keys(names: Sequence[str]) -> str:
    return f"the API {'key' if len(names) == 1 else 'keys'} {shorten_names(names)}"
