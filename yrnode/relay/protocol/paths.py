"""Classify the URL paths of routers and ranks: which are inference, and which clients may use.

In the patterns, `*` matches any text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto
from fnmatch import fnmatchcase
from urllib.parse import unquote

_INFERENCE = {
    "/completions": ("/v1", "/v1/chat"),
    "/completions/batch": ("/v1/chat",),
    "/messages": ("/v1",),
    "/count_tokens": ("/v1/messages",),
    "/responses": ("/v1",),
    "/v2/chat": ("/cohere",),
    "/generate": ("", "/inference/v1"),
    "/invocations": ("",),
    "/transcriptions": ("/v1/audio",),
    "/translations": ("/v1/audio",),
    "/embeddings": ("/v1",),
    "/embed": ("/v2",),
    "/pooling": ("",),
    "/classify": ("",),
    "/score": ("", "/v1"),
    "/rerank": ("", "/v1", "/v2"),
    "/generative_scoring": ("",),
    "/v1/decisions": ("",),
    "/v1/systemone": ("",),
}
"""The suffix of each inference path, with the prefixes under which vLLM serves it. A router may have others."""
_INFERENCE_ENDS = tuple(_INFERENCE)
INFERENCE_PATHS = tuple(beginning + end for end, beginnings in _INFERENCE.items() for beginning in beginnings)
_WITHOUT_PROMPT = ("/count_tokens", "/tokenize", "/detokenize", "/render", "/derender", "/cancel")
_CLIENT_PATHS = (
    *INFERENCE_PATHS,
    *("/v1/chat/completions/*", "/v1/messages/*", "/v1/responses/*", "/v1/completions/*", "/v1/audio/*"),
    *("/cohere/v2/chat/*", "/v1/models", "/v1/models/*", "/tokenize", "/detokenize", "/version"),
)
"""The paths that clients may use. They are not all of `/v1/`, where vLLM also has administrative routes."""
HEALTH_PATHS = ("/health", "/healthcheck", "/liveness", "/readiness", "/ping")
_ADMINISTRATION_PATHS = (
    *("/add_worker", "/remove_worker", "/list_workers", "/workers", "/workers/*"),
    *("/instances/*", "/v1/metaserver"),
)
"""The routes with which vllm-router and the sample proxies list and change where requests go."""
_AMBIGUOUS = re.compile(r"[%;?#\\\x00-\x1f\x7f]|/\.\.?(/|$)")
"""Matches characters and dot segments for which a server may resolve a decoded path to another one."""


class PathKind(Enum):
    CLIENT = auto()
    HEALTH = auto()
    ADMINISTRATION = auto()
    CLOSED = auto()


def classify_path(raw_path: str, health_path: str = "", further_paths: Iterable[str] = ()) -> PathKind:
    """Return who may use a path.

    `raw_path` is still URL-encoded, as it is forwarded. An unusual spelling of an allowed path is closed.
    """
    if raw_path in INFERENCE_PATHS:
        return PathKind.CLIENT
    decoded = unquote(raw_path)
    if _AMBIGUOUS.search(decoded):
        return PathKind.CLOSED
    if _matches(re.sub("/+", "/", decoded).rstrip("/ ").lower(), _ADMINISTRATION_PATHS):
        return PathKind.ADMINISTRATION
    if _matches(raw_path, _CLIENT_PATHS):
        return PathKind.CLIENT
    if raw_path in (*HEALTH_PATHS, health_path):
        return PathKind.HEALTH
    return PathKind.CLIENT if _matches(raw_path, further_paths) else PathKind.CLOSED


def may_administer(raw_path: str) -> bool:
    """Return whether a router may take this path for one of its administration, however it resolves it."""
    return classify_path(raw_path) is PathKind.ADMINISTRATION or _AMBIGUOUS.search(unquote(raw_path)) is not None


def is_inference(method: str, path: str) -> bool:
    """Whether the request is one that the relay holds and retries."""
    return method == "POST" and path.endswith(_INFERENCE_ENDS)


def may_reach_engine(method: str, path: str) -> bool:
    """Whether an engine may compute a prompt for the request. That is assumed for an unknown path."""
    return method == "POST" and not path.endswith(_WITHOUT_PROMPT)


def _matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in patterns)
