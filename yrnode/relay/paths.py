"""Which paths of a router or a rank are meant for clients. In the patterns, `*` stands for any text."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto
from fnmatch import fnmatchcase
from urllib.parse import unquote

_CLIENT_PATHS = (
    *("/v1/chat/completions", "/v1/messages", "/v1/responses", "/v1/completions", "/v1/models"),
    *("/v1/chat/completions/*", "/v1/messages/*", "/v1/responses/*", "/v1/completions/*", "/v1/models/*"),
    *("/v1/embeddings", "/v1/score", "/v1/rerank", "/v1/audio/*", "/v1/decisions", "/v1/systemone"),
    *("/v2/embed", "/v2/rerank", "/cohere/v2/chat", "/inference/v1/generate", "/generate", "/invocations"),
    *("/pooling", "/classify", "/score", "/rerank", "/generative_scoring", "/tokenize", "/detokenize", "/version"),
)
"""Not all of `/v1/`: vLLM also loads adapters and instructs its engines there."""
_HEALTH_PATHS = ("/health", "/healthcheck", "/liveness", "/readiness", "/ping")
_ADMINISTRATION_PATHS = (
    *("/add_worker", "/remove_worker", "/list_workers", "/workers", "/workers/*"),
    *("/instances/*", "/v1/metaserver"),
)
"""The routes with which vllm-router and the sample proxies list and change where requests go."""
_AMBIGUOUS = re.compile(r"[%;?#\\\x00-\x1f\x7f]|/\.\.?(/|$)")
"""A server may take a decoded path with one of these for another path."""


class PathKind(Enum):
    CLIENT = auto()
    HEALTH = auto()
    ADMINISTRATION = auto()
    CLOSED = auto()


def classify_path(raw_path: str, health_path: str = "", further_paths: Iterable[str] = ()) -> PathKind:
    """`raw_path`: still encoded, as it is passed on. Only a plain spelling of an open path is open."""
    decoded = unquote(raw_path)
    if _AMBIGUOUS.search(decoded):
        return PathKind.CLOSED
    if _matches(re.sub("/+", "/", decoded).rstrip("/ ").lower(), _ADMINISTRATION_PATHS):
        return PathKind.ADMINISTRATION
    if _matches(raw_path, _CLIENT_PATHS):
        return PathKind.CLIENT
    if raw_path in (*_HEALTH_PATHS, health_path):
        return PathKind.HEALTH
    return PathKind.CLIENT if _matches(raw_path, further_paths) else PathKind.CLOSED


def _matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in patterns)
