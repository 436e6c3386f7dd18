"""Read the reasons and event types that releases up to 0.6.0 have stored beside a substitute.

They wrote a name that 0.1.0 knew into `reason`, and the real one into `exact_reason`. Such values have the present
format, so no migration has rewritten them.
"""

from typing import Any

from yrnode.model.formats import is_member_name

EXACT_PREFIX = "exact_"
_FIELDS = ("reason", "type")


def restore_exact_names(data: Any) -> None:
    """Replace each substitute in the JSON data by the real name, at any depth."""
    unvisited = [data]
    while unvisited:
        part = unvisited.pop()
        if isinstance(part, list):
            unvisited += part
        elif isinstance(part, dict):
            for name in _FIELDS:
                if name in part and is_member_name(part.get(EXACT_PREFIX + name)):
                    part[name] = part.pop(EXACT_PREFIX + name)
            unvisited += part.values()
