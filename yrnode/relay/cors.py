"""Give the relay's own responses the CORS headers that every rank would send.

A result is None if the ranks' rules are unknown, or disagree about the request. Only a rank can then respond.
"""

from __future__ import annotations

from collections.abc import Sequence

from aiohttp import web

from yrnode.relay.protocol.messages import CorsRules

_ALLOW_ORIGIN = "Access-Control-Allow-Origin"
_REQUEST_METHOD = "Access-Control-Request-Method"
_REQUEST_HEADERS = "Access-Control-Request-Headers"
_ANY = "*"
_SAFE_HEADERS = ("accept", "accept-language", "content-language", "content-type")
_PREFLIGHT_MAX_AGE_S = 600


def is_preflight(request: web.BaseRequest) -> bool:
    return request.method == "OPTIONS" and _REQUEST_METHOD in request.headers


def build_cors_headers(request: web.BaseRequest, rules: Sequence[CorsRules]) -> dict[str, str] | None:
    """Return the CORS headers for a response. They are empty if the request needs none, or the ranks deny it."""
    if "Origin" not in request.headers:
        return {}
    results = [_apply_rules(request, each) for each in rules]
    if results and results.count(results[0]) == len(results):
        return results[0]
    return {} if request.headers.get("Sec-Fetch-Site") == "same-origin" else None


def add_cors_headers(request: web.BaseRequest, response: web.StreamResponse, rules: Sequence[CorsRules]) -> None:
    """Add the CORS headers to a response as far as they are known, unless it has those of a rank."""
    if _ALLOW_ORIGIN not in response.headers:
        response.headers.update(build_cors_headers(request, rules) or {})


def expose_header(response: web.StreamResponse, name: str) -> None:
    """Let a page that may read the response also read this header."""
    if _ALLOW_ORIGIN in response.headers:
        response.headers.add("Access-Control-Expose-Headers", name)


def answer_preflight(request: web.BaseRequest, rules: Sequence[CorsRules]) -> web.Response | None:
    headers = build_cors_headers(request, rules)
    if headers is None:
        return None
    if not headers:
        return web.Response(status=400, text="the ranks do not allow this origin, method or header")
    headers["Access-Control-Allow-Methods"] = request.headers[_REQUEST_METHOD]
    headers["Access-Control-Allow-Headers"] = request.headers.get(_REQUEST_HEADERS, "")
    headers["Access-Control-Max-Age"] = str(_PREFLIGHT_MAX_AGE_S)
    return web.Response(text="OK", headers=headers)


def _apply_rules(request: web.BaseRequest, rules: CorsRules) -> dict[str, str]:
    origin = request.headers["Origin"]
    if not _allows(rules["origins"], origin) or (is_preflight(request) and not _allows_announced(request, rules)):
        return {}
    if rules["allows_credentials"]:
        return {_ALLOW_ORIGIN: origin, "Access-Control-Allow-Credentials": "true", "Vary": "Origin"}
    return {_ALLOW_ORIGIN: _ANY if _ANY in rules["origins"] else origin, "Vary": "Origin"}


def _allows_announced(preflight: web.BaseRequest, rules: CorsRules) -> bool:
    """Whether the rules allow the method and the headers of the request that follows the preflight."""
    allowed = [*_SAFE_HEADERS, *map(str.lower, rules["headers"])]
    names = preflight.headers.get(_REQUEST_HEADERS, "").lower().replace(",", " ").split()
    allows_headers = all(_allows(allowed, name) for name in names)
    return allows_headers and _allows(rules["methods"], preflight.headers[_REQUEST_METHOD])


def _allows(allowed: Sequence[str], value: str) -> bool:
    return _ANY in allowed or value in allowed
