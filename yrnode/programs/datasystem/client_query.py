"""A query of the datasystem's SDK (see `programs/base/preflight/query.py`)."""

from __future__ import annotations

import ast
import sys
from typing import Any

from yrnode.programs.base.preflight.query_library import run_imports


def try_kv_helper(source: str, address: str) -> str:
    """Run the calls of `kv_helper.py` with a client that never connects. Return why the SDK rejects one, if it does.

    The SDK checks the arguments of each call, and then reports that the client is not ready.
    """
    if error := run_imports(ast.parse("from yr.datasystem import KVClient").body):
        return error
    sys.modules["yr.datasystem"].KVClient.init = lambda _: None
    helper: dict[str, Any] = {"__name__": "kv_helper"}
    exec(source, helper)  # noqa: S102  yrnode's own file
    clients = helper["KvClients"](1000, 1, [address])
    requests = (
        {"call": "connect"},
        {"call": "check", "key": "key", "size": 1, "suffix": ""},
        {"call": "set", "key": "key", "size": 1},
        {"call": "get", "key": "key"},
        {"call": "delete", "keys": ["key"]},
    )
    answers = (helper["handle_request"](clients, request) for request in requests)
    return next((answer["error"] for answer in answers if answer.get("incompatible")), "")
