"""Find the settings that an earlier yrnode rejects. Its node could not start anything from such a revision."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping

from yrnode.compat.deprecated.cluster_file import translate_file_keys
from yrnode.config import hccl
from yrnode.config.characters import has_look_alikes
from yrnode.config.cluster import Cluster
from yrnode.config.declarations import walk_keys
from yrnode.config.decoding import clean_text
from yrnode.config.deploy import DSCLI
from yrnode.config.documented_rules import find_broken_rules
from yrnode.config.fields import ValueKind
from yrnode.config.kv_connectors import KV_TRANSFER_KEY, has_mixed_roles
from yrnode.config.limits import format_length
from yrnode.config.served_models import divide_by_model
from yrnode.config.spellings import normalize_spellings
from yrnode.config.value_kinds import list_values
from yrnode.config.yaml import Document, format_key_path, parse_yaml, repair_spaces
from yrnode.model.versions import (
    FIFTH_VERSION,
    FOURTH_VERSION,
    SECOND_VERSION,
    SIXTH_VERSION,
    THIRD_VERSION,
    is_before,
)

_FIRST_MAX_BYTES = 255 * 1024
"""The largest text, encoded as JSON. With the other fields of its revision, 0.1.0 reads 256 KB."""
_FIRST_MAX_VALUES = 20_000
_DAYS = re.compile("[0-9 ][dD]")


def _list_second_version(cluster: Cluster, text: str) -> Iterator[str]:
    document = parse_yaml(text.encode(), "", is_stored=True)
    if translate_file_keys(document).data != document.data:
        yield "a deprecated key"
    yield from _list_newer_spellings(cluster, document, text)
    if len(json.dumps(text, ensure_ascii=False).encode()) > _FIRST_MAX_BYTES:
        yield f"a file of more than {format_length(_FIRST_MAX_BYTES)}"
    if document.value_count > _FIRST_MAX_VALUES:
        yield f"a file with more than {_FIRST_MAX_VALUES:,} values"
    if hccl.reuses_ranges(cluster):
        yield "this number of groups that share nodes"
    if "local" in (*cluster.nodes, *cluster.groups):
        yield "the name local"
    yield from _list_newer_routing(cluster, document)
    connectors = {name: g.kv_connector.mooncake for name, g in cluster.groups.items() if g.kv_connector.mooncake}
    for name, own in connectors.items():
        peer = connectors.get(cluster.groups[name].peer or "")
        if peer is not None and own.engine_id is not None and own.engine_id == peer.engine_id:
            yield f"groups.{name}.kv_connector.mooncake.engine_id, equal to that of its peer"


def _list_newer_routing(cluster: Cluster, document: Document) -> Iterator[str]:
    for name, group in cluster.groups.items():
        peer = cluster.groups.get(group.peer or "")
        if peer is None and group.kv_connector.mooncake:
            yield f"groups.{name}.kv_connector.mooncake without peer"
        if peer is not None and peer.peer not in (None, name):
            yield f"groups.{name}.peer, which names another peer itself"
        if has_mixed_roles(group):
            yield f"groups.{name}: several roles in {KV_TRANSFER_KEY}"
    router = cluster.router
    if router is None:
        return
    lists = (key for key in ("prefill", "decode") if isinstance(document.data.get("router", {}).get(key), list))
    yield from (f"router.{key} as a list" for key in lists)
    if router.prefill and router.groups:
        yield "router.groups beside prefill and decode"
    elif len(divide_by_model(cluster, router.groups)) > 1:
        yield "router.groups with several models"


def _list_newer_spellings(cluster: Cluster, document: Document, text: str) -> Iterator[str]:
    normalized = list_values(normalize_spellings(document).data)
    for (_, path, written), (_, _, value) in zip(list_values(document.data), normalized, strict=True):
        if written != value:
            yield f"the spelling of {format_key_path(path)}"
    names = (cluster.cluster, *cluster.nodes, *cluster.groups)
    yield from (f"the capital letter in {name}" for name in names if name != name.lower())
    if has_look_alikes(text):
        yield "a space, line end or punctuation mark that is not the ordinary one"
    if repair_spaces(cleaned := clean_text(text)) != cleaned:
        yield "a tab between words"


def _list_third_version(cluster: Cluster, text: str) -> Iterator[str]:
    for kind, path, words in list_values(parse_yaml(text.encode(), "", is_stored=True).data):
        if kind is ValueKind.COMMAND and not all(isinstance(word, str) for word in words):
            yield f"a number or boolean without quotes in {format_key_path(path)}"


def _list_fourth_version(cluster: Cluster, text: str) -> Iterator[str]:
    for kind, path, value in list_values(parse_yaml(text.encode(), "", is_stored=True).data):
        if kind is ValueKind.DURATION and _DAYS.search(str(value)):
            yield f"days in {format_key_path(path)}"
        if path == ("router", "relay") and isinstance(value, str):
            yield "the spelling of router.relay"
    for path, _problem in find_broken_rules(cluster):
        yield f"this value of {format_key_path(path)}"


def _list_fifth_version(cluster: Cluster, _text: str) -> Iterator[str]:
    if DSCLI in cluster.deploy.programs:
        yield f"deploy.programs.{DSCLI}"
    if cluster.router is not None and cluster.router.hands_off:
        yield "router.kind: relay with prefill and decode"
    new_checks = ("handoff", "connections")
    yield from (f"warn_only: {name}" for name in new_checks if name in cluster.warn_only)


def _list_sixth_version(cluster: Cluster, _text: str) -> Iterator[str]:
    if cluster.env_from != cluster.env_scripts:
        yield "a command in env_from"
    if cluster.router is not None and cluster.router.hands_off and cluster.router.groups:
        yield "router.groups with a model beside prefill and decode"
    if "Rust frontend" in cluster.warn_only:
        yield "warn_only: Rust frontend"


_ADDED: Mapping[str, Callable[[Cluster, str], Iterator[str]]] = {
    SECOND_VERSION: _list_second_version,
    THIRD_VERSION: _list_third_version,
    FOURTH_VERSION: _list_fourth_version,
    FIFTH_VERSION: _list_fifth_version,
    SIXTH_VERSION: _list_sixth_version,
}
"""By the version that accepts them first: the settings that no single key or value stands for."""


def _list_declared(cluster: Cluster) -> Iterator[tuple[str, str]]:
    """Return the written keys and values that declare a first version, each with that version."""
    for key in walk_keys(cluster):
        for added in key.declared.additions:
            if added.value is None and key.declared.name in key.part.model_fields_set:
                yield format_key_path(key.path), added.version
            elif added.value is not None and key.value == added.value:
                yield f"{format_key_path(key.path)}: {added.value}", added.version


def find_newer_settings(
    cluster: Cluster, text: str, version: str, check_versions: Mapping[str, str]
) -> dict[str, str]:
    """Return the settings that this version does not accept, each with the version that it needs.

    `text`: the file from which `cluster` was read. `check_versions`: by check, the first version that has it.
    """
    later = (added for added in _ADDED if is_before(version, added))
    settings = {setting: added for added in later for setting in _ADDED[added](cluster, text)}
    checks = {f"checks.{name}": added for name, added in check_versions.items() if name in cluster.checks}
    declared = dict(_list_declared(cluster)) | checks
    return settings | {key: added for key, added in declared.items() if is_before(version, added)}
