"""Read the text of a stored revision as the release that stored it has read it.

The text itself is never rewritten, because the revision's ID covers it.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from yrnode.config.etcd_security import secure_cluster
from yrnode.config.load import ClusterFile, build_cluster_file
from yrnode.config.port_filter import leave_unfiltered
from yrnode.config.renamed_keys import RENAMED_KEYS
from yrnode.config.yaml import Document, KeyPath, parse_yaml
from yrnode.model.errors import UsageError
from yrnode.model.revision import READINGS, RELAY_READING, Revision

_IGNORED_KEY = ("datasystem", "args", "unix_domain_socket_dir")


def parse_revision_text(revision: Revision, name: str, base: Path) -> ClusterFile:
    """Parse a revision, which messages call `name`. Relative paths begin at `base`. Raises UsageError."""
    if revision.reading not in READINGS:
        raise UsageError(f"{name}: it needs the parsing rules of yrnode {revision.reading}")
    document = translate_file_keys(parse_yaml(revision.text.encode(), name, is_stored=True))
    found = build_cluster_file(document, revision.text, base, stored_reading=revision.reading)
    if revision.is_secured:
        found = replace(found, cluster=secure_cluster(found.cluster, base))
    if not revision.is_filtered:
        found = replace(found, cluster=leave_unfiltered(found.cluster))
    router = found.cluster.router
    if router is None or not router.is_guarded_by_default:
        return found
    # A router that has run without a relay has had an open endpoint, regardless of the revision.
    has_run_with_relay = router.is_relay or "relay" in router.model_fields_set or found.reading == RELAY_READING
    if revision.guards_entry and has_run_with_relay:
        return found
    return replace(found, cluster=found.cluster.model_copy(update={"router": router.leave_open()}))


def parse_former_text(text: str, name: str, base: Path) -> ClusterFile:
    """Parse a text that an earlier release may have run, in the last reading in which it is valid. Raises UsageError.

    This is for a look at its nodes and paths. Only its revision shows what it has meant.
    """
    errors = []
    for reading in reversed(READINGS):
        try:
            revision = Revision(1, text, reading=reading, guards_entry=True, is_filtered=True)
            return parse_revision_text(revision, name, base)
        except UsageError as error:
            errors.append(error)
    raise errors[0]


def translate_file_keys(document: Document) -> Document:
    """Rename the old keys. An old key beside its new one stays, so that the text is rejected."""
    for path, new in RENAMED_KEYS.items():
        section, old = path
        table = document.data.get(section)
        if isinstance(table, dict) and old in table and new not in table:
            # `router.group` was one name.
            value = [table[old]] if new == "groups" else table[old]
            data = {**document.data, section: {**_remove_key(table, (old,)), new: value}}
            lines = {
                (section, new, *key[2:]) if key[:2] == path else key: line for key, line in document.lines.items()
            }
            document = replace(document, data=data, lines=lines)
    return replace(document, data=_remove_key(document.data, _IGNORED_KEY))


def _remove_key(value: Any, path: KeyPath) -> Any:
    if not isinstance(value, dict) or path[0] not in value:
        return value
    if len(path) == 1:
        return {key: item for key, item in value.items() if key != path[0]}
    return {**value, path[0]: _remove_key(value[path[0]], path[1:])}
