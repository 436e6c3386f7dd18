"""Translate the old keys of a cluster file, before it is validated."""

from dataclasses import replace
from typing import Any

from yrnode.compat.deprecated import names
from yrnode.config.yaml import Document


def translate_file_keys(document: Document) -> Document:
    """Rename the old keys of a cluster file. An old key beside its new one stays, so that the file is rejected."""
    for path, new in names.FILE_KEYS.items():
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
    for ignored in names.IGNORED_FILE_KEYS:
        document = replace(document, data=_remove_key(document.data, ignored))
    return document


def _remove_key(value: Any, path: tuple[str, ...]) -> Any:
    if not isinstance(value, dict) or path[0] not in value:
        return value
    if len(path) == 1:
        return {key: item for key, item in value.items() if key != path[0]}
    return {**value, path[0]: _remove_key(value[path[0]], path[1:])}
