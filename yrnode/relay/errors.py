"""The errors with which the relay ends a request, in the form of each API."""

from __future__ import annotations

import json
import re
from typing import Any

from aiohttp import web

from yrnode.injected.middleware import marks

RETRY_AFTER_S = 5
_OPENAI_TYPE = "relay_error"
_ANTHROPIC_PATHS = (marks.MESSAGES, f"{marks.MESSAGES}/count_tokens")
_ANTHROPIC_TYPES = {
    400: "invalid_request_error",
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    500: "api_error",
    503: "overloaded_error",
}
_STATUS_BY_TYPE = {name: status for status, name in _ANTHROPIC_TYPES.items()}
_CONTEXT_ERROR = re.compile(
    r"This model's maximum context length is"
    r"|The \w+ prompt \(length \d+\) .*longer than the maximum model length"
    r"|Input length \(\d+\) exceeds model's maximum context length"
    r"|max_\w+=\d+ ?cannot be greater than max_model_len"
)


class RelayError(Exception):
    """Ends a request with an error response of the relay itself. `is_final`: the client should not repeat it."""

    def __init__(self, status: int, code: str, message: str, *, is_final: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self._is_final = is_final or status == 504

    def __reduce__(self) -> tuple[Any, ...]:
        """Let the error pass from a child process to its parent."""
        return RelayError, (self.status, self.code, str(self)), vars(self)

    def create_response(self, path: str = "") -> web.Response:
        """Return the error in the form of the API at the request's `path`."""
        error = {"message": str(self), "type": _OPENAI_TYPE, "param": None, "code": self.code}
        response = web.json_response(_build_body(path, self.status, error), status=self.status)
        if self.status == 401:
            response.headers["WWW-Authenticate"] = "Bearer"
        if self.status == 503:
            response.headers["Retry-After"] = str(RETRY_AFTER_S)
            # The next connection may reach another relay.
            response.force_close()
        if self._is_final:
            # Otherwise the packages of OpenAI and Anthropic would have the answer computed again.
            response.headers["X-Should-Retry"] = "false"
        return response


class InvalidRequestError(RelayError):
    """A rank has rejected the request as invalid, but not with status 400. The client gets a 400."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(400, code, message)


def refuse_context_error(body: bytes) -> None:
    """Raise InvalidRequestError if this body of a 500 reports too long a context, as on /v1/messages of vLLM 0.23.

    An agent shortens its conversation only after a 400. A rank with `injected/middleware/client_errors.py` returns
    that by itself.
    """
    message = _find_error(body).get("message")
    if isinstance(message, str) and _CONTEXT_ERROR.match(message):
        raise InvalidRequestError("context_length_exceeded", message)


def format_error_event(path: str, answer: web.Response, sequence_number: int) -> bytes:
    """Turn an error of the relay, a router or a rank into the last event of a stream."""
    error = _read_error(answer)
    body = _build_body(path, answer.status, error)
    if path.endswith(marks.RESPONSES):
        # OpenAI's schema has these fields at the top, but its package raises an exception only for nested ones.
        fields = {"message": error.get("message"), "code": str(error.get("code")), "param": error.get("param")}
        nested = {"type": _OPENAI_TYPE, **error, **fields}
        body = {"type": "error", "sequence_number": sequence_number, **fields, "error": nested}
    name = "" if path.endswith(marks.COMPLETIONS) else "event: error\n"
    return f"{name}data: {json.dumps(body, separators=(',', ':'))}\n\n".encode()


def parse_error_event(event: bytes) -> web.Response:
    """Convert an error event into the HTTP response that the rank would have sent before the stream began."""
    data = event.partition(b"data:")[2].strip()
    error = _find_error(data)
    status = error.get("code")
    if not (isinstance(status, int) and 400 <= status < 600):
        status = _STATUS_BY_TYPE.get(str(error.get("type")), 500)
    return web.Response(status=status, body=data, content_type="application/json")


def read_message(answer: web.Response) -> str:
    return str(_read_error(answer).get("message", answer.reason))


def _read_error(answer: web.Response) -> dict[str, Any]:
    data = answer.body if isinstance(answer.body, bytes) else b""
    return _find_error(data) or {"message": data.decode(errors="replace") or answer.reason, "code": answer.status}


def _build_body(path: str, status: int, error: dict[str, Any]) -> dict[str, Any]:
    if not path.endswith(_ANTHROPIC_PATHS):
        return {"error": error}
    kind = _ANTHROPIC_TYPES.get(status) or _ANTHROPIC_TYPES[400 if status < 500 else 500]
    return {"type": "error", "error": {**error, "type": kind}}


def _find_error(body: bytes) -> dict[str, Any]:
    """Return the object `error` of a body, or an empty one."""
    try:
        error = json.loads(body)["error"]
    except (ValueError, LookupError, TypeError, RecursionError):
        return {}
    return error if isinstance(error, dict) else {}
