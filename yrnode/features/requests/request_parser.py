"""Parse the lines of the access log for a search, which reads many requests and shows few."""

from __future__ import annotations

from dataclasses import MISSING, fields, replace
from typing import Any, get_type_hints

import msgspec
from pydantic import TypeAdapter

from yrnode.model.request_summary import LoggedAttempt, LoggedRequest
from yrnode.process.access_log_reader import parse_line
from yrnode.relay.protocol.request_record import AttemptRecord, RequestRecord


def _define_struct(record: type[Any], shown: type[Any], **replaced_types: Any) -> Any:
    """Define a struct with the fields of two dataclasses. msgspec decodes it in half the time of a dataclass.

    It rejects further fields, because msgspec would skip them without noticing all kinds of damage.
    """
    types = get_type_hints(record) | get_type_hints(shown) | replaced_types
    defaults = {field.name: field.default for field in (*fields(record), *fields(shown))}
    definitions = [
        (name, types[name], msgspec.NODEFAULT if default is MISSING else default)
        for name, default in defaults.items()
    ]
    return msgspec.defstruct(shown.__name__, definitions, kw_only=True, forbid_unknown_fields=True, gc=False)


_AttemptStruct: Any = _define_struct(AttemptRecord, LoggedAttempt)
_RequestStruct: Any = _define_struct(RequestRecord, LoggedRequest, attempts=list[_AttemptStruct])
_STRICT_DECODER: msgspec.json.Decoder[LoggedRequest] = msgspec.json.Decoder(_RequestStruct)
_LENIENT_DECODER = TypeAdapter(LoggedRequest)


def parse_request(line: bytes) -> LoggedRequest | None:
    """Return the request of a line, or None if that is damaged.

    The result has the attributes of a `LoggedRequest`, but may be a struct. Use `convert_request` before showing it.
    """
    try:
        return _STRICT_DECODER.decode(line)
    except (msgspec.DecodeError, ValueError):
        # pydantic also accepts the fields of a later release, NaN, and numbers in quotes.
        return parse_line(_LENIENT_DECODER, line)


def convert_request(request: LoggedRequest, node: str) -> LoggedRequest:
    """Convert a result of `parse_request` into the dataclass, as a request of this node."""
    return replace(msgspec.convert(request, LoggedRequest, from_attributes=True), node=node)
