"""Warn where a failed load from the external cache can end in a wrong response with status 200.

The conditions are from the source of vllm-ascend 0.23 and 0.35, so they never block.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from yrnode.config.connector_kinds import Connector, ConnectorKind, list_connectors
from yrnode.config.kv_connectors import FAILURE_POLICY, KV_TRANSFER_KEY
from yrnode.config.vllm_arguments import parse_command_line, parse_flags
from yrnode.model.spec import ComponentSpec
from yrnode.model.versions import FIRST_VERSION, is_before
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.preflight import model_files
from yrnode.programs.vllm.spec.config_file import find_file_args

NAME = "failed cache loads"
_REPORTS_FAILURES = "0.23.0"
_REPORTS_HYBRID_FAILURES = "0.35.0"
"""The first release of vllm-ascend that reports them for a hybrid model, and only with `load_async`."""
_WITHOUT_CACHE = "run this group without the external cache"


@dataclass(frozen=True)
class _CacheReader:
    """A store from which a rank loads blocks, with the rank's model and flags."""

    group: str
    model: str
    flags: Mapping[str, Any]
    store: Connector

    @property
    def is_async(self) -> bool:
        return bool(self.store.extra.get("load_async")) and not self.is_layerwise

    @property
    def is_layerwise(self) -> bool:
        return bool(self.store.extra.get("use_layerwise"))

    def has_hybrid_cache(self) -> bool:
        path = Path(str(self.flags.get("hf-config-path") or self.model))
        if self.flags.get("disable-hybrid-kv-cache-manager") or not path.is_absolute():
            return False
        return model_files.is_hybrid(model_files.load_model_config(path))


def check_load_settings(context: PreflightContext) -> list[Finding]:
    """Check what does not depend on the installed release."""
    readers = _list_readers(context, context.select_specs("rank"))
    return list(dict.fromkeys(finding for reader in readers for finding in _check_reader(reader)))


def check_release(
    context: PreflightContext, ranks: Sequence[ComponentSpec], version: str | None
) -> Iterator[Finding]:
    """`version`: that of vllm-ascend. A build from source may have none, or a placeholder such as 0.1.dev1."""
    if not version or not is_before(FIRST_VERSION, version):
        return
    for reader in _list_readers(context, ranks):
        if is_before(version, _REPORTS_FAILURES):
            advice = f"install vllm-ascend {_REPORTS_FAILURES} or later, or {_WITHOUT_CACHE}"
            yield _warn_of_hidden_failures(reader, f"in release {version}", advice)
        elif is_before(version, _REPORTS_HYBRID_FAILURES) and reader.is_async and reader.has_hybrid_cache():
            yield _warn_of_hidden_failures(reader, "for a hybrid model", _WITHOUT_CACHE)


def _list_readers(context: PreflightContext, ranks: Sequence[ComponentSpec]) -> Iterator[_CacheReader]:
    for rank in ranks:
        group = rank.group or ""
        written = parse_command_line(rank.argv)
        flags = parse_flags(find_file_args(written) or {}) | written
        for connector in list_connectors(flags.get(KV_TRANSFER_KEY)):
            if connector.kind is ConnectorKind.STORE and connector.reads_cache:
                yield _CacheReader(group, context.host.cluster.groups[group].model, flags, connector)


def _check_reader(reader: _CacheReader) -> Iterator[Finding]:
    # vLLM's scheduler ignores the policy of a nested connector.
    if reader.flags[KV_TRANSFER_KEY].get(FAILURE_POLICY) == "recompute":
        effect = "is not verified to give a correct response" if reader.is_async else "can give a wrong response"
        message = f"group {reader.group}: {FAILURE_POLICY} is recompute, which {effect} after a failed load"
        yield Finding.warning(NAME, message, advice=f"set {FAILURE_POLICY}: fail; a relay then retries the request")
    if not reader.store.uses_datasystem:
        return
    if reader.is_layerwise:
        advice = "remove use_layerwise; vllm-ascend 0.35 also rejects it with the datasystem"
        yield _warn_of_hidden_failures(reader, "with use_layerwise", advice)
    if not reader.is_async and reader.has_hybrid_cache():
        yield _warn_of_hidden_failures(reader, "for a hybrid model", _WITHOUT_CACHE)


def _warn_of_hidden_failures(reader: _CacheReader, condition: str, advice: str) -> Finding:
    message = f"group {reader.group}: vllm-ascend hides failed cache loads {condition}, so responses can be wrong"
    return replace(Finding.warning(NAME, message, advice=advice), advises_against_cache=True)
