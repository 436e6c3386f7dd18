"""Make a sample proxy require an API key. It runs as the proxy's `sitecustomize`, and so also in each worker.

The proxy adds the ranks' key to every request, so without this, any client of its own port could use the model.
It imports nothing from yrnode, because the proxy may have another Python.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import importlib.machinery
import importlib.util
import json
import os
import sys
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any

VARIABLE = "YRNODE_PROXY_KEYS"
"""A JSON object with the arguments of `require_key`."""
Message = dict[str, Any]
Send = Callable[[Message], Awaitable[None]]
_REFUSAL = b'{"error":"Unauthorized"}'


def require_key(application: Any, hashes: Collection[str], open_paths: Collection[str]) -> None:
    """Patch the class of an ASGI application. `hashes`: the SHA-256 of each valid key."""
    serve = application.__call__

    async def serve_with_key(self: Any, scope: Message, receive: Any, send: Send) -> None:
        if _needs_no_key(scope, open_paths) or _hash_key(scope) in hashes:
            await serve(self, scope, receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        else:
            headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(_REFUSAL))]
            await send({"type": "http.response.start", "status": 401, "headers": headers})
            await send({"type": "http.response.body", "body": _REFUSAL})

    application.__call__ = serve_with_key


def _needs_no_key(scope: Message, open_paths: Collection[str]) -> bool:
    return scope["type"] == "lifespan" or scope.get("method") == "OPTIONS" or scope["path"] in open_paths


def _hash_key(scope: Message) -> str:
    scheme, _, key = dict(scope["headers"]).get(b"authorization", b"").partition(b" ")
    return hashlib.sha256(key).hexdigest() if scheme.lower() == b"bearer" else ""


def _run_hidden_module() -> None:
    """Run the installation's own `sitecustomize`, if it has one."""
    others = [path for path in sys.path if Path(path) != Path(__file__).parent]
    spec = importlib.machinery.PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if __name__ == "sitecustomize":
    try:
        # It may be what puts FastAPI on the path.
        _run_hidden_module()
    finally:
        # A wrapper may run another Python first. The check `router.keys` reports a proxy that stays open.
        with contextlib.suppress(ImportError):
            _starlette = importlib.import_module("starlette.applications").Starlette
            require_key(_starlette, **json.loads(os.environ[VARIABLE]))
