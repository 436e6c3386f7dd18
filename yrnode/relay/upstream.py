"""Open the request of a client at a rank or at the router."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

import aiohttp
from yarl import URL

from yrnode.relay.client import RelayClient
from yrnode.relay.headers import build_request_headers
from yrnode.relay.rank_choice import Target

CONNECT_ERRORS = (aiohttp.ClientConnectorError, aiohttp.ServerTimeoutError)
"""After these errors the target has not received the request. The relay's session has a timeout only to connect."""
TRANSFER_ERRORS = (aiohttp.ClientError, ConnectionError)


def open_upstream(
    http: aiohttp.ClientSession, client: RelayClient, target: Target, *without_headers: str
) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
    request = client.request
    headers = build_request_headers(request, *without_headers)
    return http.request(
        request.method,
        URL(target.url + request.rel_url.raw_path_qs, encoded=True),
        headers=client.access.authorize(headers, target.group, client.demand.model),
        data=client.build_body() or None,
        allow_redirects=False,
    )
