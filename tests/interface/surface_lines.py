"""A surface is a set of lines, one for each thing that a user's program can rely on.

command stop                    flag stop --reason VALUE         choice drill kill
route GET /events               parameter GET /events since      json GET /status .components.*.pid number
metric yrnode_peer_up gauge     label yrnode_peer_up peer        value GET /status .service.state=serving
event type=ready                reason killed                    check rank.health
file groups.*.args              file router.kind=command         variable YRNODE_CONFIG

The reasons of each type of event are in `event_reasons`.
"""

from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

SURFACES = Path(__file__).with_name("surfaces")
_TYPES = {str: "string", bool: "boolean", int: "number", float: "number", list: "array", dict: "object"}
BY_NAME = {
    *("checks", "cluster_groups", "component_nodes", "components", "copy", "env", "failed_tasks", "files", "groups"),
    *("intents", "joined", "lost", "node_checks", "nodes", "operator_requests", "parts", "paused", "peers", "phases"),
    *("ranks", "receivers", "rejected", "remote_commands", "routers", "series", "successors", "values"),
    *("card", "cards", "gaps", "images", "labels", "left_out", "logged_errors", "max_model_len", "missing_nodes"),
    *("calls", "capacity", "relays", "startup_settings", "steps", "unready"),
}
"""Keys whose objects have names of nodes, components and the like as their keys."""
_ANY_VALUE = {"old_value", "new_value", "old", "new"}
"""Values of the cluster file."""


def read_surface(file):
    return set(file.read_text().splitlines())


def add_to_surface(file, lines):
    known = read_surface(file) if file.exists() else set()
    file.write_text("".join(f"{line}\n" for line in sorted(known | lines)))


def walk_json(subject, value):
    """Yield the path and the value of everything inside, with `*` for names."""

    def walk(path, key, value):
        if key in _ANY_VALUE or path.endswith(".values.*"):
            value = None
        yield path, value
        if isinstance(value, list):
            for item in value:
                yield from walk(f"{path}[]", "", item)
        elif isinstance(value, dict):
            is_by_name = key in BY_NAME or (not path and subject.endswith("starts"))
            for name, item in value.items():
                yield from walk(f"{path}.*", "", item) if is_by_name else walk(f"{path}.{name}", name, item)

    return walk("", "", value)


def describe_json(subject, value):
    """A key that is null has only the line without a type."""
    lines = set()
    for path, item in walk_json(subject, value):
        if item is not None:
            lines.add(f"json {subject} {path or '.'} {_TYPES[type(item)]}")
        elif path:
            lines.add(f"json {subject} {path}")
    return lines


def describe_metrics(text):
    lines = set()
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        lines.add(f"metric {name} {family.type}")
        lines.update(f"label {name} {label}" for sample in family.samples for label in sample.labels)
    return lines


def describe_file_schema(schema):
    """The keys of the cluster file, and their choices."""

    def walk(part, path):
        if "$ref" in part:
            part = schema["$defs"][part["$ref"].rpartition("/")[2]]
        for choice in [part["const"]] if "const" in part else part.get("enum", ()):
            yield f"file {path[1:]}={choice}"
        for key, below in part.get("properties", {}).items():
            yield f"file {path[1:]}{path and '.'}{key}"
            yield from walk(below, f"{path}.{key}")
        for below in (*part.get("anyOf", ()), *part.get("oneOf", ()), *part.get("allOf", ())):
            yield from walk(below, path)
        for below in (
            part.get("items"),
            part.get("additionalProperties"),
            *part.get("patternProperties", {}).values(),
        ):
            # Values of any type refer to themselves.
            if isinstance(below, dict) and path.count("*") < 3:
                yield from walk(below, f"{path}.*")

    return set(walk(schema, ""))


def list_missing(recorded, present):
    """A key without a type is there if it has any type."""
    untyped = {line.rpartition(" ")[0] for line in present if line.startswith("json ")}
    return sorted(recorded - present - untyped)


def list_breaks(recorded, present):
    """What is gone, and each new label of a recorded metric, with which its series begin anew."""
    metrics = {line.split()[1] for line in recorded if line.startswith("metric ")}
    labels = (line for line in present - recorded if line.startswith("label ") and line.split()[1] in metrics)
    return {*(f"gone: {line}" for line in list_missing(recorded, present)), *(f"new: {line}" for line in labels)}
