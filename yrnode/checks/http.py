"""Connections to servers, GET requests, which must return 200, and the classification of failed requests."""

from __future__ import annotations

import asyncio
import errno
import os
import ssl
from typing import Any
from urllib.parse import unquote, unquote_to_bytes

import aiohttp
from aiohttp.client_proto import ResponseHandler

from yrnode.checks.check_context import Check, CheckTarget
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.redaction import shorten_text
from yrnode.store.http_responses import MAX_PAGE_BYTES, read_at_most

SKIP_TLS_VERIFICATION = False
"""Value for aiohttp's `ssl`. The servers are this node's own processes, with certificates for other host names."""
_LOCAL_ERRORS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EPERM, errno.EACCES}
)


class ServerConnector(aiohttp.TCPConnector):
    """Connects to the TCP port or the Unix socket that a URL names (`get_server_url`), anew for each request."""

    allowed_protocol_schema_set = aiohttp.TCPConnector.allowed_protocol_schema_set | {"http+unix", "https+unix"}

    def __init__(self) -> None:
        super().__init__(limit=0, force_close=True)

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


class HttpCheck(Check):
    """params: `url`."""

    async def probe(self, target: CheckTarget) -> CheckResult:
        url = self.params["url"]
        shown = unquote(url)
        try:
            async with self.context.http.get(url, allow_redirects=False, ssl=SKIP_TLS_VERIFICATION) as response:
                await read_at_most(response)
        except aiohttp.ClientError as e:
            return classify_request_error(e, f"{shown}: {describe_request_error(e)}")
        return ok(f"{shown}: HTTP 200") if response.status == 200 else fail(f"{shown}: HTTP {response.status}")


async def read_page(http: aiohttp.ClientSession, url: str) -> bytes | None:
    """The body of a response with status 200, otherwise None."""
    async with http.get(url, ssl=SKIP_TLS_VERIFICATION) as response:
        return await read_at_most(response, MAX_PAGE_BYTES) if response.status == 200 else None


def classify_request_error(error: BaseException, detail: str) -> CheckResult:
    """A failure of the server, or unknown if the request failed because of this process."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return unknown(f"{detail}; to find the certificate: yrnode check")
        if getattr(getattr(cause, "os_error", cause), "errno", None) in _LOCAL_ERRORS:
            return unknown(f"{detail}; yrnode could not send the request")
        cause = cause.__cause__ or cause.__context__
    return fail(detail)


def describe_request_error(error: Exception) -> str:
    """The short reason of a failed request, such as "Connection refused"."""
    cause = getattr(error, "os_error", None) or error
    if isinstance(cause, asyncio.TimeoutError) and not str(cause):
        return "no answer in time"
    text = getattr(cause, "strerror", None) or str(cause) or type(error).__name__
    # asyncio reports the address instead of the reason.
    if isinstance(cause, OSError) and cause.errno and text.startswith("Connect call failed"):
        text = os.strerror(cause.errno)
    return shorten_text(text, 200)
