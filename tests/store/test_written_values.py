"""Whatever a record holds, a node writes only values that its own reader accepts."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import math
import random
import types
from collections.abc import Callable, Iterator
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import pytest

from tests.support.pages import ROOT
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.event import Event
from yrnode.model.group import GroupRecord, GroupState, PhaseReport
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.limits import MAX_NAME_LENGTH
from yrnode.model.replacement import Machine
from yrnode.process import instance_record
from yrnode.process.instance_record import InstanceRecord
from yrnode.store import codec
from yrnode.store.saved_file import SavedFile
from yrnode.telemetry.event_file import format_event_line, parse_event

ROUNDS = 15
ODD_TEXTS = ("", "\ud800", "a\udcffb", "\x00\n ", "word " * 3000, "😀" * 3000, "\udc80" * 1900)
ODD_VALUES = (*ODD_TEXTS, -1, -0.5, 0.5, 2**36, 10**300, math.nan, math.inf, -math.inf, None, True, [1], {"a": 1})
READERS = ("decode_as", "decode_if_valid", "load_record", "parse_record", "read_record", "._read", "SavedFile")
CRASH = Cause(Reason.KILLED, "was killed")
INCIDENT = Incident("serve/2", NodeTime("a", 1.0), (CRASH,))
RECORD = GroupRecord(2, GroupState.STOPPING, CRASH, nodes=("a", "b"), incident=INCIDENT)


def find_sources(*words: str) -> dict[str, str]:
    """Return by module the source that has one of the words. Commands and migrations are left out."""
    packages = ("model", "node", "process", "programs", "store", "telemetry")
    paths = [*ROOT.glob("yrnode/*.py"), *(path for name in packages for path in ROOT.glob(f"yrnode/{name}/**/*.py"))]
    sources = {".".join(path.relative_to(ROOT).with_suffix("").parts): path.read_text() for path in paths}
    return {module: source for module, source in sources.items() if any(word in source for word in words)}


def list_read_names(source: str) -> Iterator[str]:
    """Yield the names in the arguments of each call of a reader."""
    for call in ast.walk(ast.parse(source)):
        if isinstance(call, ast.Call) and ast.unparse(call.func).endswith(READERS):
            yield from (node.id for part in call.args for node in ast.walk(part) if isinstance(node, ast.Name))


def list_stored_types() -> list[Any]:
    """Return each type that the source passes to a reader."""
    found = []
    for module, source in find_sources(*READERS).items():
        names = vars(importlib.import_module(module))
        found += [names[name] for name in list_read_names(source) if name in names]
    records = (kind for kind in found if dataclasses.is_dataclass(kind) or get_origin(kind) is dict)
    return sorted({*records, InstanceRecord}, key=str)


STORED_TYPES = list_stored_types()


def create_value(kind: Any, rng: random.Random, *, is_required: bool) -> Any:
    """Return a value with all its parts. Any text may be odd, and any part that is not required may be anything."""
    origin, parts = get_origin(kind), get_args(kind)
    if not is_required and rng.random() < 0.1:
        return rng.choice(ODD_VALUES)
    if origin in (Annotated, Union, types.UnionType):
        return create_value(parts[0], rng, is_required=is_required)
    if origin is Literal:
        return rng.choice(parts)
    if origin is tuple and parts[-1] is not ...:
        return tuple(create_value(part, rng, is_required=is_required) for part in parts)
    if origin in (tuple, list):
        return tuple(create_value(parts[0], rng, is_required=is_required and at == 0) for at in range(2))
    if origin is not None:
        return {create_value(parts[0], rng, is_required=True): create_value(parts[1], rng, is_required=False)}
    if dataclasses.is_dataclass(kind):
        return create_record(kind, rng, is_required=is_required)
    if hasattr(kind, "_fields"):
        return kind(*(create_value(part, rng, is_required=is_required) for part in get_type_hints(kind).values()))
    if kind is str or kind is Any:
        return rng.choice(ODD_TEXTS) if rng.random() < 0.2 else "text"
    return rng.choice(list(kind)) if issubclass(kind, Enum) else kind(1)


def create_record(kind: Any, rng: random.Random, *, is_required: bool) -> Any:
    """It skips the constructor, on whose corrections the writers must not depend."""
    record = object.__new__(kind)
    hints = get_type_hints(kind, include_extras=True)
    for field in dataclasses.fields(kind):
        has_default = (field.default, field.default_factory) != (dataclasses.MISSING, dataclasses.MISSING)
        value = create_value(hints[field.name], rng, is_required=is_required and not has_default)
        object.__setattr__(record, field.name, value)
    if is_required and kind is Machine:
        # The cluster file has validated it.
        object.__setattr__(record, "address", "10.0.0.1")
    return record


def pass_through_etcd(kind: Any, record: Any, _path: Path) -> Any:
    return codec.decode_as(kind, codec.encode(record))


def pass_through_file(kind: Any, record: Any, path: Path) -> Any:
    file = SavedFile(path, kind)
    file.write(record)
    return file.load(lambda damage: pytest.fail(str(damage)))


def pass_through_event_log(_kind: Any, event: Event, _path: Path) -> Event:
    return parse_event(format_event_line(event))


def pass_through_run_dir(_kind: Any, record: InstanceRecord, path: Path) -> InstanceRecord | None:
    record.save(path)
    return instance_record.load_record(path)


def list_stores(kind: Any) -> Iterator[Callable[[Any, Any, Path], Any]]:
    yield pass_through_file
    if dataclasses.is_dataclass(kind):
        yield pass_through_etcd
    if kind is Event:
        yield pass_through_event_log
    if kind is InstanceRecord:
        yield pass_through_run_dir


@pytest.mark.parametrize("kind", STORED_TYPES, ids=lambda kind: kind.__name__)
def test_every_stored_type_is_read_after_it_was_written(kind: Any, tmp_path: Path) -> None:
    rng = random.Random(1)
    for _ in range(ROUNDS):
        record = create_value(kind, rng, is_required=True)
        for store in list_stores(kind):
            assert type(store(kind, record, tmp_path / "record.json")) is type(record)


def test_no_type_is_stored_past_these_tests() -> None:
    assert {GroupRecord, PhaseReport, NodeRegistration, Event, InstanceRecord} < set(STORED_TYPES)
    assert find_sources("write_json", "to_json_data").keys() == {
        *("yrnode.model.formats", "yrnode.model.event", "yrnode.store.codec", "yrnode.process.json_file"),
        *("yrnode.store.saved_file", "yrnode.process.instance_record", "yrnode.programs.etcd.membership"),
        # It lists files of /dev/shm, and has no record.
        "yrnode.process.cleanup.shared_memory",
    }, "store a record with codec.encode or SavedFile, which make it valid"


@pytest.mark.parametrize("store", [pass_through_etcd, pass_through_file])
@pytest.mark.parametrize(
    ("fields", "kept"),
    [
        *(({"in_flight": count}, INCIDENT) for count in (-3, 2**36, math.nan, "many")),
        ({"typical_start_s": math.inf, "in_flight": 4}, replace(INCIDENT, in_flight=4)),
        ({"lost_node": "a " + "b" * MAX_NAME_LENGTH}, replace(INCIDENT, lost_node="a …")),
        ({"lost_node": "a\udcff"}, replace(INCIDENT, lost_node="a\\udcff")),
        ({"name": 5}, None),
    ],
)
def test_only_the_invalid_part_is_lost(store: Any, fields: dict[str, Any], kept: Incident, tmp_path: Path) -> None:
    record = replace(RECORD, incident=replace(INCIDENT, **fields))
    assert store(GroupRecord, record, tmp_path / "record.json") == replace(RECORD, incident=kept)


def test_a_value_that_is_too_large_for_etcd_loses_a_part_of_its_explanation() -> None:
    culprits = (replace(CRASH, detail="é " * 1000),) * 200
    read = codec.decode_as(GroupRecord, codec.encode(replace(RECORD, incident=replace(INCIDENT, culprits=culprits))))
    assert read == replace(RECORD, incident=replace(INCIDENT, culprits=culprits[:50]))


def test_a_record_without_a_valid_required_field_is_not_written() -> None:
    with pytest.raises(codec.InvalidValueError, match="generation"):
        codec.encode(replace(RECORD, generation=-1))
