"""Read the two `vllm serve` lines of `yrnode init --prefill`, and check that they form a pair."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from yrnode.config.arguments import parse_flags
from yrnode.config.connector_kinds import ConnectorKind, list_connectors
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.deploy.init.serve_line import (
    LAUNCHER_ADVICE,
    LAUNCHER_ARGUMENT,
    ROLE_NAMES,
    ServeLine,
    read_serve_line,
    split_lines,
)
from yrnode.importer.kv_connectors import convert_connectors
from yrnode.model.errors import UsageError

_DERIVED_SIZES = {"dp_size", "tp_size"}


def read_role_lines(words: Sequence[str]) -> tuple[ServeLine, ServeLine]:
    """Return the lines of prefill and of decode. Raises UsageError."""
    commands = split_lines(words)
    if len(commands) != 2:
        form = "-- vllm serve … -- vllm serve …; on stdin, a line with only -- separates them"
        raise UsageError(f"--prefill needs two commands, one for each role, and got {len(commands)}; use {form}")
    lines = [_read_line(place, command) for place, command in zip(("first", "second"), commands, strict=True)]
    by_role = {line.role: line for line in lines}
    if len(by_role) == 1:
        raise UsageError(
            f"both commands have the kv_role kv_{lines[0].role}; use one kv_producer and one kv_consumer"
        )
    prefill, decode = by_role["producer"], by_role["consumer"]
    if prefill.args.get("served-model-name") != decode.args.get("served-model-name"):
        raise UsageError("the two commands differ in --served-model-name; use the same name in both")
    if prefill.tls and decode.tls and prefill.tls != decode.tls:
        raise UsageError("the two commands have different certificates; keep only the one for clients")
    prefill, decode = _convert_pair(prefill, decode)
    for line in (prefill, decode):
        _reject_launcher_arguments(line)
    return prefill, decode


def _read_line(place: str, words: Sequence[str]) -> ServeLine:
    try:
        line = read_serve_line(words, has_role=True)
        _reject_other_connectors(line)
    except UsageError as e:
        raise UsageError(f"the {place} line: {e.lines[0]}") from None
    # As in vLLM, a rank has one NPU by default.
    return replace(line, is_sized=True, tensor_parallel=line.tensor_parallel or 1)


def _get_transfer_config(line: ServeLine) -> Any:
    return parse_flags(line.args).get(KV_TRANSFER_KEY)


def _reject_other_connectors(line: ServeLine) -> None:
    """Raise UsageError if the relay cannot connect the roles with the line's connectors.

    An unknown connector is accepted: it may work, and the test at each start shows that.
    """
    connectors = [connector for connector in list_connectors(_get_transfer_config(line)) if connector.name]
    if other := next((connector for connector in connectors if connector.own_proxy), None):
        need = f"it needs its own proxy (router.kind: {other.own_proxy})"
        advice = "so use yrnode import with the guide's scripts for both roles and for that proxy"
        raise UsageError(f"the relay cannot connect prefill and decode with this {other.name}; {need}, {advice}")
    if not any(connector.kind in (ConnectorKind.HANDSHAKE, ConnectorKind.UNKNOWN) for connector in connectors):
        raise UsageError(f"--{KV_TRANSFER_KEY} has no connector from prefill to decode; copy that of the guide")


def _convert_pair(prefill: ServeLine, decode: ServeLine) -> tuple[ServeLine, ServeLine]:
    """Convert the connectors of both lines to `kv_connector`, or of neither.

    With that key, Mooncake's sizes follow from the groups. Without it, raise UsageError if they differ.
    """
    difference = _describe_other_size(prefill, decode)
    converted_prefill, converted_decode = _convert_line(prefill), _convert_line(decode)
    if converted_prefill and converted_decode:
        notes = [f"{difference}; the flags take precedence, and Mooncake gets their sizes"] if difference else []
        return replace(converted_prefill, notes=[*prefill.notes, *notes]), converted_decode
    if difference:
        raise UsageError(f"{difference}; use the same sizes in the flags and in both connectors")
    return prefill, decode


def _convert_line(line: ServeLine) -> ServeLine | None:
    """Return the line with `kv_connector`, or None if that key cannot express all of its connector."""
    settings = convert_connectors(_get_transfer_config(line))
    if settings is None:
        return None
    if any(isinstance(sizes, dict) and sizes.keys() - _DERIVED_SIZES for sizes in settings.sizes):
        return None
    # It names one server of the guide, and each rank creates its own.
    settings.keys["mooncake"].pop("engine_id", None)
    args = {flag: value for flag, value in line.args.items() if not flag.startswith(KV_TRANSFER_KEY)}
    return replace(line, args=args, kv_connector=settings.keys)


def _describe_other_size(*lines: ServeLine) -> str:
    """Describe the first size in a connector that differs from that of its role, or return an empty string."""
    connectors = [connector for line in lines for connector in list_connectors(_get_transfer_config(line))]
    for line in lines:
        role = ROLE_NAMES[line.role]
        for sizes in (connector.extra.get(role) for connector in connectors):
            for key, own in (("dp_size", line.data_parallel), ("tp_size", line.tensor_parallel)):
                if own and isinstance(sizes, dict) and str(sizes.get(key, own)) != str(own):
                    return f"--{KV_TRANSFER_KEY} has {key} {sizes[key]!r} for {role}, which has {own}"
    return ""


def _reject_launcher_arguments(line: ServeLine) -> None:
    """Raise UsageError for a value such as `$8`.

    Only a whole value counts, because a key may contain a dollar sign.
    """
    values = {f"--{flag}": value for flag, value in line.args.items()}
    values |= {**line.env, "the model": line.model, "the connector": line.kv_connector}
    for name, value in values.items():
        if found := re.search(rf"""['"]({LAUNCHER_ARGUMENT.pattern})['"]""", repr(value)):
            raise UsageError(f"{name} of {ROLE_NAMES[line.role]} has {found[1]}; replace it, or {LAUNCHER_ADVICE}")
