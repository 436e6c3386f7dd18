"""Convert records to JSON and back, for etcd and for files. The types of the fields define which values are valid."""

from __future__ import annotations

from typing import Any, TypeVar

from pydantic import ValidationError

from yrnode.model.cluster import PROTOCOL_VERSION
from yrnode.model.formats import FORMAT, FORMAT_KEY, is_member_name, to_json_data
from yrnode.model.json_text import parse_object
from yrnode.model.limits import END
from yrnode.model.revision import Revision
from yrnode.model.substitutes import restore_exact_names
from yrnode.store.operations import KeyValue
from yrnode.util.validity import InvalidValueError as InvalidValueError  # noqa: PLC0414  the readers raise it too
from yrnode.util.validity import encode_valid, get_adapter, make_valid, parse_record, restore_messages

T = TypeVar("T")

MAX_VALUE_BYTES = 256 * 1024
"""The size limit of one value in etcd. Apart from revisions, the longest one names all nodes of a cluster."""
MAX_REVISION_BYTES = 1400 * 1024
"""The size limit of a revision, which has the cluster file as a JSON text. etcd accepts requests of 1536 KB."""
_MARK = f'{{"{FORMAT_KEY}":{FORMAT},'.encode()
_MAX_ID_LENGTH = 64
_NOT_STORED = "mod_revision"


class NewerValueError(InvalidValueError):
    """A value that only a later version of yrnode can read. It must be left unchanged."""


def encode(record: object) -> bytes:
    """Convert a record to a value for etcd, without any part that `decode_as` would reject."""
    kind = type(record)
    return encode_valid(kind, {FORMAT_KEY: FORMAT, **_convert_record(record)}, _get_size_limit(kind))


def decode_as(kind: type[T], value: bytes) -> T:
    """Convert a value of etcd to a record. Raises InvalidValueError."""
    limit = _get_size_limit(kind)
    # Nearly every value begins with the mark, and is parsed only once.
    if not value.startswith(_MARK):
        _reject_newer_format(parse_object(value).get(FORMAT_KEY))
    if len(value) > limit:
        raise InvalidValueError(f"{len(value)} bytes, at most {limit} are valid")
    try:
        return parse_record(kind, value)
    except ValidationError as e:
        raise _convert_error(e, parse_object(value)) from None


def decode_if_valid(kind: type[T], kv: KeyValue | None) -> T | None:
    """Decode the value of a key. Return None if the key is absent, or its value is invalid or newer."""
    try:
        return decode_as(kind, kv.value) if kv else None
    except InvalidValueError:
        return None


def is_newer(kind: type, value: bytes) -> bool:
    """Whether only a later version of yrnode can read the value."""
    try:
        decode_as(kind, value)
    except InvalidValueError as e:
        return isinstance(e, NewerValueError)
    return False


def dump_record(record: object, kind: type | None = None) -> Any:
    """Convert a record to a part of a JSON file, without any part that `load_record` would reject.

    `kind`: needed for a mapping of records.
    """
    return make_valid(kind or type(record), _convert_record(record))


def load_record(kind: type[T], data: object) -> T:
    """Convert a part of a JSON file to a record. Raises InvalidValueError."""
    restore_exact_names(data)
    try:
        record = get_adapter(kind).validate_python(data)
    except ValidationError as e:
        raise _convert_error(e, data) from None
    restore_messages(record, data)
    return record


def decode_data_id(value: bytes) -> str:
    """Read the ID of etcd's data. Raises InvalidValueError."""
    if not (0 < len(value) <= _MAX_ID_LENGTH and value.isalnum()):
        raise InvalidValueError(f"an ID has at most {_MAX_ID_LENGTH} letters and digits")
    return value.decode("ascii")


def _convert_record(record: object) -> Any:
    data = to_json_data(record, with_chinese=True)
    data.pop(_NOT_STORED, None)
    return data


def _get_size_limit(kind: type) -> int:
    return MAX_REVISION_BYTES if kind is Revision else MAX_VALUE_BYTES


def _reject_newer_format(number: object) -> None:
    if type(number) is int and number > FORMAT:
        raise NewerValueError(f"it has format {number!s:.20}, and this yrnode reads format {FORMAT}")


def _convert_error(error: ValidationError, data: Any) -> InvalidValueError:
    """Turn a validation error into the error for an invalid or a newer value.

    A value is newer if it has a later protocol, or is valid except for a name such as a state.
    """
    errors = error.errors(include_url=False, include_context=False)
    field = ".".join(str(part)[:40] for part in errors[0]["loc"])
    if all(found["type"] == "enum" and is_member_name(found["input"]) for found in errors):
        return NewerValueError(f"{field}: {errors[0]['input']} is unknown")
    protocol = data.get("protocol_version") if isinstance(data, dict) else None
    if type(protocol) is int and PROTOCOL_VERSION < protocol < END:
        return NewerValueError(f"it has protocol version {protocol}, and this yrnode has {PROTOCOL_VERSION}")
    return InvalidValueError(f"{field}: {errors[0]['msg']}" if field else errors[0]["msg"])
