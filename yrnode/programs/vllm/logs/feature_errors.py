"""Find the errors that a rank logs for a feature, after which it continues without it."""

from __future__ import annotations

import re
from collections.abc import Sequence

from yrnode.injected.middleware.handoff_terms import REFUSAL
from yrnode.model.feature import Feature, FeatureError
from yrnode.programs.vllm.logs.error_records import LogLine, split_lines

# Only the beginning of a message counts, because the rest may quote a client.
_MESSAGES = {
    Feature.TRANSFER: re.compile(r"Failed to transfer KV|(Mooncake|NIXL) transfer fail|" + re.escape(REFUSAL)),
    Feature.CACHE: re.compile(
        r"Failed to (put|get|check) (\d+ )?(Mooncake )?(key|sub-batch)|Failed to (store KV|load blocks)"
        r"|Remote connection failed in|batch_put failed|KV (pool|store|offload) .*failed"
    ),
}
_SOURCE_FILES = {
    Feature.TRANSFER: re.compile(r"(mooncake|nixl|moriio|p2p)\w*_connector|(pull|push)_|(read|send)_thread"),
    Feature.CACHE: re.compile(
        r"(yuanrong|mooncake|memcache)_backend|pool_(worker|scheduler)|kv_transfer|lookup_key|lmcache|\w+_connector"
    ),
    Feature.EVENTS: re.compile("kv_events"),
}
"""The first match counts, so an unknown connector is taken for a cache."""
_HARMLESS = re.compile(
    # A client has left before its blocks were fetched.
    r"Force freed expired request|MooncakeConnector finish req not in"
    # Another program has connected to a port of the connector.
    r"|Invalid message format|Connection listener|Error in replay"
    # The other keys have worked, and these may have been evicted.
    r"|Failed to \w+ (\d+) keys out of (?!\1\.)\d+\. (?!type=)"
)
_FULL_CACHE = re.compile(
    # The two numbers are Mooncake's codes for no room and for a missing key.
    r"Failed to put .*(\[Out of memory\]|error_codes=\[-200\])"
    r"|Failed to get .*(\d\. Check key existence|error_codes=\[-704\])"
)
_ASCEND_PREFIX = re.compile(r"^\[vllm-ascend\] (\[\S+\] )?- ")
_FAILED_LOAD = re.compile(r".{0,40}\b(get|load|receive)\b", re.IGNORECASE)
_EXCEPTION = re.compile(r"[\w.]+(Error|Exception): ")
_EXPECTED_MARK = "request failure is expected"
"""Follows each failed put of a store that connects only at its first use."""


def find_feature_errors(output: str) -> dict[Feature, FeatureError]:
    """Return the first error for each feature."""
    lines = list(split_lines(line for line in output.splitlines() if "ERROR" in line or "WARNING" in line))
    found: dict[Feature, list[str]] = {}
    for first, message in _list_messages(lines):
        if feature := _find_feature(first, message):
            found.setdefault(feature, []).append(message)
    return {
        feature: FeatureError(
            messages[0],
            refutes_hits=feature is Feature.TRANSFER or any(map(_FAILED_LOAD.match, messages)),
            is_expected_once=_EXPECTED_MARK in output,
            is_expected_when_full=all(map(_FULL_CACHE.match, messages)),
        )
        for feature, messages in found.items()
    }


def _list_messages(lines: Sequence[LogLine]) -> list[tuple[LogLine, str]]:
    """Return the first line of each log record, and its text with the exception of its traceback."""
    records: dict[tuple[str, str, str], list[LogLine]] = {}
    for line in lines:
        records.setdefault((line.process, line.time, line.place), []).append(line)
    messages = []
    for first, *others in records.values():
        exceptions = [line.text for line in others if _EXCEPTION.match(line.text)]
        messages.append((first, " ".join((_ASCEND_PREFIX.sub("", first.text), *exceptions[-1:]))))
    return messages


def _find_feature(line: LogLine, message: str) -> Feature | None:
    if line.level not in ("ERROR", "WARNING") or _HARMLESS.match(message):
        return None
    features = [feature for feature, pattern in _MESSAGES.items() if pattern.match(message)]
    if line.level == "ERROR":
        file = line.place.rpartition("/")[2]
        features += [feature for feature, pattern in _SOURCE_FILES.items() if pattern.match(file)]
    return features[0] if features else None
