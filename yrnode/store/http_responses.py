"""HTTP responses of components and other nodes, read up to a size limit.

Another program may have taken the port, and a broken server may send without end. Without a limit, its response could
fill this process's memory.
"""

from __future__ import annotations

import aiohttp

from yrnode.store.credentials import ReloadingContext

MAX_ANSWER_BYTES = 1024**2
MAX_PAGE_BYTES = 16 * 1024**2
"""The limit for the metrics of a server with many engines. MAX_ANSWER_BYTES is for everything else."""


def open_session(
    connector: aiohttp.TCPConnector | None = None, timeout_s: float = 300.0, tls: ReloadingContext | None = None
) -> aiohttp.ClientSession:
    """Open a session that ignores the proxies of the environment, keeps no cookies and decompresses nothing.

    `tls`: the connector's context, which is reloaded for each new connection.
    """
    hooks = []
    if tls is not None:
        hooks.append(aiohttp.TraceConfig())
        hooks[0].on_connection_create_start.append(lambda *_: tls.reload())
    return aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=timeout_s),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"Accept-Encoding": "identity"},
        auto_decompress=False,
        trust_env=False,
        trace_configs=hooks,
    )


async def read_at_most(response: aiohttp.ClientResponse, limit: int = MAX_ANSWER_BYTES) -> bytes:
    """Read the whole body. If it is longer than `limit` bytes, close the connection and raise ClientPayloadError."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > limit:
            response.close()
            raise aiohttp.ClientPayloadError(f"the response is longer than {limit // 1024**2} MiB")
    return bytes(body)
