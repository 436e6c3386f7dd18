"""Select the HTTP headers that the relay forwards, and add its own."""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import web

from yrnode.injected.middleware.marks import USAGE_HEADER

MAX_HEADER_BYTES = 1 << 16
"""The size limit for one header. Tokens and cookies of a gateway exceed aiohttp's default of 8 kB."""
_HOP_BY_HOP = frozenset(
    (
        *("connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade", "expect", "content-length"),
        *("proxy-authorization", "proxy-authenticate", "proxy-connection"),
        USAGE_HEADER,
    )
)


def copy_headers(headers: Mapping[str, str], *without: str) -> list[tuple[str, str]]:
    """Copy all headers but the hop-by-hop ones. `without` has further names to omit, in lower case."""
    kept = []
    named = ""
    for header in headers.items():
        name = header[0].lower()
        if name == "connection":
            named += f",{header[1]}"
        elif name not in _HOP_BY_HOP and name not in without:
            kept.append(header)
    if not named:
        return kept
    dropped = set(map(str.strip, named.lower().split(",")))
    return [header for header in kept if header[0].lower() not in dropped]


def build_request_headers(request: web.BaseRequest, *without: str) -> list[tuple[str, str]]:
    """Build the headers for a rank or the router. The client's address is the last one in `X-Forwarded-For`."""
    addresses = [*request.headers.getall("X-Forwarded-For", ()), request.remote or "unknown"]
    # The relay has decoded the body.
    headers = copy_headers(request.headers, "x-forwarded-for", "content-encoding", *without)
    headers.append(("X-Forwarded-For", ", ".join(addresses)))
    if "X-Forwarded-Proto" not in request.headers:
        headers.append(("X-Forwarded-Proto", request.scheme))
    return headers
