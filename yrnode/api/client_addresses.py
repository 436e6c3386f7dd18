"""Hide the addresses of clients from other hosts that read the API port, which has no authentication.

Problems, incidents and events name a client in their texts, also those of other nodes and of earlier releases. So the
responses are filtered, and not their sources.
"""

from __future__ import annotations

import re

from aiohttp import web

from yrnode.api.socket_peer import is_control_socket
from yrnode.config.layout import is_loopback

HIDDEN = "***"
_ADDRESS = r"(?:\d{1,3}(?:\.\d{1,3}){3}|[\da-f]{0,4}(?::[\da-f]{0,4}){2,7}(?:(?:\.\d{1,3}){3})?(?:%[\w.-]+)?)"
_PLACES = (
    rf"(client ){_ADDRESS}",
    # The same in Chinese, also as it is escaped in JSON.
    rf"((?:客户端|\\u5ba2\\u6237\\u7aef) ){_ADDRESS}",
    # A rejected request to this port.
    rf"( by ){_ADDRESS}(?=:\d+ over TCP)",
    # A line of uvicorn's access log, which a cause may quote.
    rf"( ){_ADDRESS}(?=:\d+ - (?:\\?\"|&quot;))",
)
_PATTERNS = [re.compile(place.encode()) for place in _PLACES]


def hide_client_addresses(request: web.Request, data: bytes) -> bytes:
    """Return the data of a response, without the addresses of clients unless the request is from this host."""
    if is_control_socket(request) or is_loopback(request.remote or ""):
        return data
    for pattern in _PATTERNS:
        data = pattern.sub(rb"\1" + HIDDEN.encode(), data)
    return data
