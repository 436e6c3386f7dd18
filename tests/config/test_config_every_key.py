"""Every key of the schema with wrong values: each problem is one line with the right place."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from yrnode.config.cluster import Cluster
from yrnode.config.load import parse_cluster_file
from yrnode.config.yaml import KeyPath, format_key_path
from yrnode.model.errors import UsageError

SCHEMA = Cluster.model_json_schema()
# Keys that the author of the file chooses, by the key above them.
NAMES = {
    "programs": "etcd",
    "nodes": "n0",
    "groups": "serve",
    "ranks": "n0",
    "devices": "n0",
    "checks": "rank.canary",
    "env": "A",
}
NAMES |= {"per_rank": "0"}
# A valid value of each required key.
GOOD: dict[str, Any] = {
    "cluster": "demo",
    "nodes": {"n0": {"address": "10.0.0.1"}},
    "groups": {"serve": {"ranks": {"n0": 1}, "model": "m"}},
    "address": "10.0.0.1",
    "ranks": {"n0": 1},
    "model": "m",
    "node": "n0",
    "argv": ["x"],
    "ca": "ca.pem",
    "cert": "cert.pem",
    "key": "key.pem",
    "user": "root",
    "password_file": "/p",
    "receivers": {"flag": {"kind": "json", "url_file": "/u"}},
    "kind": "json",
}


class Key(NamedTuple):
    """`named`: the schema defines the name of the key, so that it can be misspelt."""

    path: KeyPath
    schema: dict[str, Any]
    named: bool
    optional: bool


def resolve(schema: dict[str, Any]) -> tuple[dict[str, Any], bool]:
    """Resolve references, and remove null. Also return whether the value may be null."""
    if "$ref" in schema:
        return resolve(SCHEMA["$defs"][schema["$ref"].rpartition("/")[2]])
    rest = [part for part in schema.get("anyOf", []) if part.get("type") != "null"]
    if len(rest) == 1:
        return resolve(rest[0])[0], True
    if {"type": "boolean"} in rest:
        return {**resolve(rest[0])[0], "type": ["object", "boolean"]}, False
    if any("$ref" in part for part in rest) and rest[-1].get("type") == "array":
        return {**resolve(rest[0])[0], "type": ["object", "array"]}, False
    if any("$ref" in part for part in rest):
        # A mapping, or a text instead of it.
        return {**resolve(rest[-1])[0], "type": ["object", "string"], "format": "path"}, True
    return schema, False


def keys(schema: dict[str, Any], path: KeyPath = ()) -> Iterator[Key]:
    for name, part in schema.get("properties", {}).items():
        inner, optional = resolve(part)
        yield Key((*path, name), inner, True, optional)
        yield from keys(inner, (*path, name))
    values = [schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()]
    for value in values:
        # True means any value, which cannot be wrong.
        if isinstance(value, dict):
            name = NAMES.get(str(path[-1]), "flag")
            inner, optional = resolve(value)
            yield Key((*path, name), inner, False, optional)
            yield from keys(inner, (*path, name))


KEYS = list(keys(SCHEMA))


def document(path: KeyPath, value: Any) -> dict[str, Any]:
    """Build a file with `value` at `path`, and otherwise only the required keys."""
    data: dict[str, Any] = {name: json.loads(json.dumps(GOOD[name])) for name in SCHEMA["required"]}
    at, schema = data, SCHEMA
    for name in path[:-1]:
        schema = below(schema, name)
        at = at.setdefault(name, {})
        for needed in schema.get("required", ()):
            good = ["n0"] if needed == "nodes" else GOOD[needed]
            at.setdefault(needed, json.loads(json.dumps(good)))
    at[path[-1]] = value
    return data


def below(schema: dict[str, Any], name: str | int) -> dict[str, Any]:
    if name in schema.get("properties", {}):
        return resolve(schema["properties"][name])[0]
    values = [v for v in (schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()) if v]
    return resolve(values[0])[0]


def list_lines(data: dict[str, Any], path: KeyPath = ()) -> Iterator[tuple[KeyPath, str]]:
    """List the lines of the file in YAML, one for each key."""
    for name, value in data.items():
        here = (*path, name)
        if isinstance(value, dict) and value:
            yield here, f"{'  ' * len(path)}{name}:"
            yield from list_lines(value, here)
        else:
            text = "" if value is None else f" {json.dumps(value)}"
            yield here, f"{'  ' * len(path)}{name}:{text}"


def find_problems(data: dict[str, Any], path: KeyPath) -> tuple[str, list[str]]:
    """Return the expected beginning of the line, and the reported lines."""
    written = list(list_lines(data))
    line = next(at for at, (here, _) in enumerate(written, 1) if here == path)
    try:
        parse_cluster_file("\n".join(row for _, row in written).encode(), "c.yaml", Path("/etc/yrnode"))
    except UsageError as e:
        return f"c.yaml:{line}: {format_key_path(path)}", list(e.lines)
    return f"c.yaml:{line}: {format_key_path(path)}", []


def wrong_types(schema: dict[str, Any]) -> Iterator[Any]:
    kinds = schema.get("type", [part.get("type") for part in schema.get("anyOf", [])])
    kinds = {kinds} if isinstance(kinds, str) else set(kinds)
    samples = {"object": {"x": 1}, "array": [[]], "string": "?", "integer": 7, "number": 1.5, "boolean": True}
    for kind, sample in samples.items():
        # An integer is a number too.
        if kind in kinds or (kind == "integer" and "number" in kinds):
            continue
        yield sample


def wrong_values(schema: dict[str, Any]) -> Iterator[Any]:
    if "enum" in schema:
        yield "nonsense"
    if "minimum" in schema:
        yield schema["minimum"] - 1
    if "maximum" in schema:
        yield schema["maximum"] + 1
    if "pattern" in schema:
        yield "?! /"
    if "examples" in schema:
        # a duration or a size, without its unit
        yield 5
    if "maxLength" in schema:
        yield "a" * (schema["maxLength"] + 1)
    if schema.get("minLength"):
        yield ""
    if schema.get("minProperties"):
        yield {}
    if schema.get("format") == "ipv4":
        yield "1.2.3"
    if schema.get("format") == "path":
        yield "~/x"
    for part in schema.get("anyOf", []):
        if part.get("minItems"):
            yield []
    if schema.get("type") == "array":
        items, _ = resolve(schema["items"])
        yield from ([value] for value in (*wrong_values(items), *wrong_types(items)))


def ids(key: Key) -> str:
    return format_key_path(key.path)


@pytest.mark.parametrize("key", KEYS, ids=ids)
def test_a_wrong_type_is_reported(key: Key) -> None:
    for value in wrong_types(key.schema):
        begin, lines = find_problems(document(key.path, value), key.path)
        assert [line.startswith(begin) for line in lines] == [True], (value, lines)


@pytest.mark.parametrize("key", [key for key in KEYS if any(True for _ in wrong_values(key.schema))], ids=ids)
def test_a_wrong_value_is_reported(key: Key) -> None:
    for value in wrong_values(key.schema):
        begin, lines = find_problems(document(key.path, value), key.path)
        assert [line.startswith(begin) for line in lines] == [True], (value, lines)


@pytest.mark.parametrize("key", KEYS, ids=ids)
def test_a_missing_value_is_reported(key: Key) -> None:
    begin, lines = find_problems(document(key.path, None), key.path)
    assert [line.startswith(f"{begin}: it has no value; use ") for line in lines] == [True], lines


@pytest.mark.parametrize("key", [key for key in KEYS if key.named], ids=ids)
def test_a_misspelt_key_is_reported(key: Key) -> None:
    data, name = document(key.path, "?"), str(key.path[-1])
    at: Any = data
    for part in key.path[:-1]:
        at = at[part]
    wrong = name + name[-1]
    at[wrong] = at.pop(name)
    begin, lines = find_problems(data, (*key.path[:-1], wrong))
    assert lines == [f"{begin}: this key is unknown; did you mean {name}?"]


def test_every_key_is_tested() -> None:
    walked = {name for key in KEYS for name in key.schema.get("properties", {})} | set(SCHEMA["properties"])
    assert walked == {name for part in (SCHEMA, *SCHEMA["$defs"].values()) for name in part.get("properties", {})}
    assert len(KEYS) > 100
