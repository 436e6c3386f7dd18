"""Connections to the API servers of vLLM, which may listen on a Unix socket, also with TLS."""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import Any
from urllib.parse import unquote_to_bytes

import aiohttp
from aiohttp.client_proto import ResponseHandler


class ServerConnector(aiohttp.TCPConnector):
    """Connects to the TCP port or the Unix socket that a URL names (`get_server_url`), anew for each request."""

    allowed_protocol_schema_set = aiohttp.TCPConnector.allowed_protocol_schema_set | {"http+unix", "https+unix"}

    def __init__(self) -> None:
        super().__init__(limit=0, force_close=True)

    # aiohttp's own UnixConnector has one fixed path and no TLS, and there is no public hook for another transport.
    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        if not req.url.scheme.endswith("+unix"):
            return await super()._create_connection(req, traces, timeout)
        path = os.fsdecode(unquote_to_bytes(req.url.raw_host or ""))
        tls = None
        if req.url.scheme == "https+unix":
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname = False
            tls.verify_mode = ssl.CERT_NONE
        try:
            _, protocol = await asyncio.get_running_loop().create_unix_connection(
                self._factory, path, ssl=tls, server_hostname="" if tls else None
            )
        except OSError as e:
            raise aiohttp.ClientConnectorError(req.connection_key, e) from e
        return protocol
