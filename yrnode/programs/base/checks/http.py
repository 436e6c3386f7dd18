"""Requests to components, the check that a URL returns 200, and the classification of failed requests."""

from __future__ import annotations

import asyncio
import errno
import os
import ssl
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

import aiohttp

from yrnode.model.check_params import HttpParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown
from yrnode.model.message import Message, add_remark
from yrnode.model.redaction import shorten_text
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.store.http_responses import MAX_ANSWER_BYTES, read_at_most

MAX_READ_BYTES = 2000
"""How much is read of an error's body, whose beginning is quoted."""
_LOCAL_ERRORS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EPERM, errno.EACCES}
)


class HttpCheck(Check):
    params: HttpParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        url = self.params["url"]
        shown = unquote(url)
        headers = self.params.get("headers")
        try:
            status, body = await send_request(self.context.http, "GET", url, headers=headers, allow_redirects=False)
        except aiohttp.ClientError as e:
            return classify_connection_error(e, shown)
        result = self.evaluate_status(shown, status, subject)
        if result.status is CheckStatus.FAIL and (words := body[:MAX_READ_BYTES].decode("utf-8", "replace").split()):
            quoted = shorten_text(self.context.redact(" ".join(words)), 160)
            return replace(result, detail=add_remark(result.detail, quoted))
        return result

    def evaluate_status(self, url: str, status: int, subject: CheckSubject) -> CheckResult:
        return ok(f"{url}: HTTP 200") if status == 200 else fail(f"{url}: HTTP {status}", answered=1)


async def send_request(
    http: aiohttp.ClientSession, method: str, url: str, limit: int = MAX_ANSWER_BYTES, **options: Any
) -> tuple[int, bytes]:
    """Return the status and the body, which may have `limit` bytes. Raises aiohttp.ClientError."""
    # The servers are this cluster's own processes, with certificates for other host names.
    async with http.request(method, url, ssl=False, **options) as response:
        return response.status, await read_at_most(response, limit)


def classify_connection_error(error: Exception, url: str) -> CheckResult:
    """Return the result of a check that has got no response from its URL."""
    result = classify_request_error(error, Message("{}: {}", "{}：{}", url, describe_request_error(error)))
    return fail(result.detail, disconnected=1) if result.status is CheckStatus.FAIL else result


def classify_request_error(error: BaseException, detail: str) -> CheckResult:
    """Return a failure of the server, or unknown if the request failed because of this process."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return unknown(
                Message("{}; to find the certificate: yrnode check", "{}；查找证书：yrnode check", detail),
                no_verdict=1,
            )
        if getattr(getattr(cause, "os_error", cause), "errno", None) in _LOCAL_ERRORS:
            return unknown(
                Message("{}; yrnode could not send the request", "{}；yrnode 未能发出请求", detail), no_verdict=1
            )
        cause = cause.__cause__ or cause.__context__
    return fail(detail)


def describe_request_error(error: Exception) -> str:
    """Return the short reason of a failed request, such as "Connection refused"."""
    cause = getattr(error, "os_error", None) or error
    if isinstance(cause, asyncio.TimeoutError) and not str(cause):
        return Message("no response in time", "响应超时")
    text = getattr(cause, "strerror", None) or str(cause) or type(error).__name__
    if isinstance(cause, ConnectionRefusedError):
        return Message("Connection refused", "连接被拒绝")
    # asyncio reports the address instead of the reason.
    if isinstance(cause, OSError) and cause.errno and text.startswith("Connect call failed"):
        text = os.strerror(cause.errno)
    return shorten_text(text, 200)
