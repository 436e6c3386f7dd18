"""A plug-in of the API server: a rank with an API key requires it on all routes, except a few that only report.

vLLM requires it only below `/v1` and a few other prefixes. `/invocations` would generate text without it, and
`/pause` would stop the engine. The comparison remains vLLM's own, but its variable holds only one key, so
several come from `LIST_VARIABLE`. A rank with that variable ignores the keys in its config file, which may have
changed since its revision was applied.
"""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method
from yrnode.injected.middleware import asgi, claims, handoffs, sent_streams
from yrnode.injected.middleware.asgi import Message, Receive, Send

MODULES = (
    "vllm.entrypoints.openai.server_utils",
    "vllm.entrypoints.serve.utils.server_utils",
    "vllm.entrypoints.serve.middleware.authenticate",
)
"""Where the releases of vLLM have their `AuthenticationMiddleware`."""
PARSER_MODULE = "vllm.utils.argparse_utils"
LIST_VARIABLE = "YRNODE_API_KEY_LIST"
"""A JSON list of the keys, which replaces vLLM's own as its flag would. An empty one leaves those of a wrapper."""
_OPEN_PATHS = (
    *("/health", "/health_generate", "/ping", "/load", "/version", "/metrics", "/metrics/"),
    *(claims.AWAITED_PATH, handoffs.SCHEDULER_PATH),
)
_OPEN_PREFIXES = (claims.PATH, sent_streams.PATH)
"""A random ID follows each, which only the relay and the ranks of one request have."""
_verifiers: list[Callable[[Message], bool]] = []
"""One for each application with a key. A server process has at most one."""
_keys: set[str] = set()


def is_open(method: str, path: str) -> bool:
    """Return whether a request needs no key. `path`: without vLLM's `--root-path`."""
    # A CORS preflight has no credentials, and SageMaker sends its ping as a POST.
    if method == "OPTIONS" or (method, path) == ("POST", "/ping"):
        return True
    return method in ("GET", "HEAD") and (path in _OPEN_PATHS or path.startswith(_OPEN_PREFIXES))


def admits(scope: Message) -> bool:
    """Return whether the request may reach the rank. Every request may if the rank has no key."""
    if not _verifiers or scope["type"] not in ("http", "websocket"):
        return True
    path = scope["path"].removeprefix(scope.get("root_path", ""))
    return is_open(scope.get("method", ""), path) or all(verify(scope) for verify in _verifiers)


def has_several_keys() -> bool:
    """Return whether this server accepts more than one key."""
    return len(_keys) > 1


def choose_keys(own: list[str]) -> list[str]:
    """Return the keys that the server accepts. `own`: those that vLLM has found."""
    keys = json.loads(os.environ.get(LIST_VARIABLE, "[]")) or own
    _keys.clear()
    _keys.update(keys)
    return keys


def drop_file_keys(arguments: list[str]) -> list[str]:
    """Return the arguments from vLLM's config file, without the keys if the variable replaces them."""
    if LIST_VARIABLE not in os.environ:
        return arguments
    kept = []
    is_key = False
    for argument in arguments:
        if argument.startswith("--"):
            is_key = argument.replace("_", "-") == "--api-key"
        if not is_key:
            kept.append(argument)
    return kept


@functools.cache
def register() -> None:
    patch_when_imported(PARSER_MODULE, _patch_parser)
    for name in MODULES:
        patch_when_imported(name, _patch_authentication)


def _patch_parser(module: ModuleType) -> None:
    # vLLM loads its plug-ins while it builds the parser, so before it reads the file.
    wrap_method(module.FlexibleArgumentParser, "load_config_file", _load_config_file)


def _load_config_file(load: Callable[..., list[str]], *args: Any, **kwargs: Any) -> list[str]:
    return drop_file_keys(load(*args, **kwargs))


def _patch_authentication(module: ModuleType) -> None:
    # A release may keep a module after the class has left it.
    middleware_class = getattr(module, "AuthenticationMiddleware", None)
    if middleware_class is None or middleware_class.__module__ != module.__name__:
        return
    # An unknown release then gets a warning here, instead of an error in each request.
    verify_token, read_headers = middleware_class.verify_token, module.Headers

    def create(initialize: Callable[..., None], middleware: Any, *args: Any, **kwargs: Any) -> None:
        if "tokens" in kwargs:
            kwargs["tokens"] = choose_keys(kwargs["tokens"])
        initialize(middleware, *args, **kwargs)
        _verifiers.append(lambda scope: verify_token(middleware, read_headers(scope=scope)))

    wrap_method(middleware_class, "__init__", create)
    wrap_method(middleware_class, "__call__", _serve)


def _serve(
    serve: Callable[..., Awaitable[None]], middleware: Any, scope: Message, receive: Receive, send: Send
) -> Awaitable[None]:
    if admits(scope):
        return serve(middleware, scope, receive, send)
    if scope["type"] == "websocket":
        return send({"type": "websocket.close"})
    return asgi.send_response(send, 401, {"content-type": "application/json"}, b'{"error":"Unauthorized"}')
