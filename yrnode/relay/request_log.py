"""Log the requests that the relay has lost or refused: at a bounded rate, and without their text."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import time
from collections import Counter

from aiohttp import web

from yrnode.relay.records.trace import RequestTrace

BURST_LINES = 2048
"""An outage ends all waiting requests at once, and each of them should get its line."""
LINES_PER_S = 5.0
SUMMARY_PERIOD_S = 1.0
MAX_ID_LENGTH = 64
ID_HEADER = "X-Request-Id"
_GIVEN_ID = web.RequestKey("given_id", str)
_TRACE = web.RequestKey("trace", RequestTrace)


def get_trace(request: web.BaseRequest) -> RequestTrace:
    """Return the request's trace. The first call begins it."""
    if _TRACE not in request:
        request[_TRACE] = RequestTrace(request, get_request_id(request))
    return request[_TRACE]


def get_request_id(request: web.BaseRequest, fingerprint: str = "") -> str:
    """Return a printable form of the client's own ID, else the assigned one, the fingerprint, or a new one."""
    name = request.headers.get(ID_HEADER) or request.get(_GIVEN_ID) or fingerprint or secrets.token_hex(8)
    return re.sub(r"[^\w.:-]", "_", name[:MAX_ID_LENGTH], flags=re.ASCII)


def assign_request_id(request: web.BaseRequest, fingerprint: str = "") -> str:
    """Return the ID for the log, and keep it for the response."""
    name = request[_GIVEN_ID] = get_request_id(request, fingerprint)
    return name


async def add_request_id(request: web.Request, response: web.StreamResponse) -> None:
    """Give the client its own ID back, or the one that the relay has assigned."""
    if _GIVEN_ID in request:
        response.headers[ID_HEADER] = request.headers.get(ID_HEADER) or request[_GIVEN_ID]


def is_test_request(request: web.BaseRequest) -> bool:
    """Return whether it is a test of the daemon."""
    return request.query.get("probe") == "yrnode"


class RequestLog:
    """Writes one line for each request. Beyond the limit, it writes only their number.

    Each code has a limit of its own, so that a flood of wrong keys cannot hide a lost stream.
    """

    def __init__(self) -> None:
        self._backlog_ends_at: dict[str, float] = {}
        """By code: when all its lines would have been written at the steady rate."""
        self._omitted: Counter[str] = Counter()

    def record_request(
        self, request: web.BaseRequest, end: str, status: int, code: str, fingerprint: str = "", detail: str = ""
    ) -> None:
        """`end` is "lost" or "refused". The message of an error is never logged, because it may quote the request."""
        name = assign_request_id(request, fingerprint)
        line = f"request {name} of client {request.remote} {end}: {status} {code}"
        self._write(code, f"{line}; {detail}" if detail else line)

    def _write(self, code: str, line: str) -> None:
        now = time.monotonic()
        ends_at = max(now, self._backlog_ends_at.get(code, now))
        if (ends_at - now) * LINES_PER_S < BURST_LINES:
            self._backlog_ends_at[code] = ends_at + 1 / LINES_PER_S
            _print_line(line)
            return
        if not self._omitted:
            asyncio.get_running_loop().call_later(SUMMARY_PERIOD_S, self._write_summary)
        self._omitted[code] += 1

    def _write_summary(self) -> None:
        counts = ", ".join(f"{count} {code}" for code, count in self._omitted.items())
        _print_line(f"further requests were not logged: {counts}")
        self._omitted.clear()


def _print_line(line: str) -> None:
    # A full disk must not change the answer to a request.
    with contextlib.suppress(OSError):
        print(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {line}", flush=True)
