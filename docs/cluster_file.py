"""Write the tables of docs/reference/cluster-file.md from the schema of the cluster file.

`make docs` runs it. tests/docs fails if the page is outdated.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from yrnode.config.cluster import Cluster

PAGE = Path(__file__).parent / "reference/cluster-file.md"
BEGIN, END = "<!-- tables: begin -->\n", "<!-- tables: end -->\n"
WHOLE_FILE = "the file itself"
_UNITS = {"ms|s|m|h": "duration", "B|KB|MB": "size"}
"""Part of the pattern of a text with a unit, and its name."""
_SIMPLE_TYPES = {"integer": "number", "number": "number", "boolean": "true or false"}
_UNIONS = {3: "text, number or true/false", 5: "any value"}
"""By number of types: 3 are the simple ones, 5 also lists and mappings."""


def update_page(text: str) -> str:
    """The page with the tables of the present schema."""
    before, rest = text.split(BEGIN)
    return f"{before}{BEGIN}\n{format_tables()}\n{END}{rest.split(END)[1]}"


def format_tables(schema: dict[str, Any] | None = None) -> str:
    """A heading and a table of keys for each mapping in the file."""
    schema = Cluster.model_json_schema() if schema is None else schema
    return "\n".join(_list_lines(WHOLE_FILE, schema, schema["$defs"]))


def _list_lines(place: str, model: dict[str, Any], models: dict[str, Any]) -> Iterator[str]:
    """The lines of the mapping at `place`, such as `etcd.tls`, and of the mappings in it."""
    is_root = place == WHOLE_FILE
    yield from (f"### {place}" if is_root else f"### `{place}`", "", _get_description(model), "")
    yield from ("| key | type | default | meaning |", "|---|---|---|---|")
    mappings: list[tuple[str, dict[str, Any]]] = []
    for key, value in model["properties"].items():
        default = "required" if key in model.get("required", ()) else _format_default(value.get("default"))
        yield f"| `{key}` | {_format_type(value, models)} | {default} | {_get_description(value)} |"
        for name, suffix in ((_find_model(value), ""), (_find_model(_get_item(value)), ".NAME")):
            if name:
                mappings.append((f"{'' if is_root else f'{place}.'}{key}{suffix}", models[name]))
    yield ""
    for name, mapping in mappings:
        yield from _list_lines(name, mapping, models)


def _find_model(value: Any) -> str:
    """The name of the model that a value is, or may be. Empty for other values."""
    if not isinstance(value, dict):
        return ""
    reference = next((v["$ref"] for v in (value, *value.get("anyOf", ())) if "$ref" in v), "")
    return str(reference).rpartition("/")[2]


def _get_item(value: dict[str, Any]) -> Any:
    """The schema of the values of a mapping with free names."""
    patterns = value.get("patternProperties") or {"": value.get("additionalProperties")}
    return next(iter(patterns.values()))


def _get_description(value: dict[str, Any]) -> str:
    return " ".join(str(value.get("description", "")).split()).replace("|", "\\|")


def _format_default(value: Any) -> str:
    if value in (None, {}, [], "") or (isinstance(value, dict) and not any(value.values())):
        return "none"
    if isinstance(value, dict):
        return "see below"
    if isinstance(value, list):
        value = " ".join(map(str, value))
    return f"`{value if isinstance(value, str) else json.dumps(value)}`"


def _format_type(value: dict[str, Any], models: dict[str, Any]) -> str:
    if _find_model(value):
        return "mapping (below)"
    if "anyOf" in value:
        return " or ".join(dict.fromkeys(_format_type(v, models) for v in value["anyOf"] if v.get("type") != "null"))
    if "enum" in value:
        return ", ".join(f"`{choice}`" for choice in value["enum"])
    kind = value.get("type", "any value")
    if isinstance(kind, list):
        return _UNIONS[len(kind)]
    if kind == "array":
        return f"list of {_format_type(value.get('items', {}), models)}"
    if kind == "object":
        item = _get_item(value)
        return f"mapping of names to {_format_type(item, models) if isinstance(item, dict) and item else 'any value'}"
    if kind == "string":
        if value.get("format") == "path":
            return "path"
        pattern = value.get("pattern", "")
        return next((name for units, name in _UNITS.items() if units in pattern), "text")
    bounds = [f"{word} {value[key]}" for key, word in (("minimum", "from"), ("maximum", "to")) if key in value]
    return " ".join([_SIMPLE_TYPES.get(kind, kind), *bounds])


if __name__ == "__main__":
    PAGE.write_text(update_page(PAGE.read_text("utf-8")), "utf-8")
