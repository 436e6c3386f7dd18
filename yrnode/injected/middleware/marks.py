"""The protocol with which a relay and a rank make a stream resumable, also through a router.

A request has a ticket in `vllm_xargs`: a JSON list of VERSION and the step marks so far. A stream has SSE comments:

    : yr1 begin GROUP     a rank has the request, and can replay it
    : yr1 plain GROUP     a rank has the request, and sends no further marks
    : yr1 [...]           a step mark: the events before it can be replayed. Relays read only its last number
    : yr1 usage COUNTS    the tokens so far. A stream without a ticket gets it too, if its request has USAGE_HEADER
    : yr1 end             the response is complete. It precedes the last event, after which a proxy may stop
    : yr1 refuse REASON   the stream cannot continue
    : yr1 invalid TEXT    vLLM has rejected the request after the headers of its stream
    : yr1 fail            the engine has ended this request with an error, whatever the following events contain
    : yr1 interrupt WHY   the rank has ended this attempt, and the relay should begin another one

A rank rejects the tickets of another VERSION, so marks only change in ways that the previous release accepts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

VERSION = 1
PREFIX = b": yr%d " % VERSION
BEGIN = b"begin"
PLAIN = b"plain"
END = b"end"
REFUSE = b"refuse"
INVALID = b"invalid"
FAIL = b"fail"
INTERRUPT = b"interrupt"
USAGE = b"usage"
"""The mark with the prompt, cached and completion tokens, as in `120 64 7`. An unknown count is `-`."""
USAGE_HEADER = "x-yrnode-usage"
"""The header with which a relay asks for the counts. A response that is not a stream has them in the same header."""
USAGE_FIELD = "yrnode_usage"
"""The key of `vllm_xargs` with which a relay asks for the counts through a router, which may drop headers.

A response that is not a stream then has them in a last field of this name.
"""
DONE = b"data: [DONE]"
MESSAGE_STOP = b"event: message_stop\n"
EVENTS = (b"data:", b"event:")
ERROR_EVENTS = (b'data: {"error"', b'data:{"error"', b"event: error\n")
CLOSING_EVENTS = (
    DONE,
    MESSAGE_STOP,
    b"event: response.completed\n",
    b"event: response.incomplete\n",
    b"event: response.failed\n",
    *ERROR_EVENTS,
)
"""The prefixes of the events that end a response."""
COMPLETIONS = "/completions"
MESSAGES = "/messages"
RESPONSES = "/responses"
APIS = (COMPLETIONS, MESSAGES, RESPONSES)
"""The path suffixes of the APIs whose streams can be resumed."""
SERVER_TOOLS = ("mcp", "web_search_preview", "code_interpreter", "container")
"""The types of the tools that vLLM calls itself in a request to /v1/responses."""
ARGUMENTS = "vllm_xargs"
TICKET = "yrnode_ticket"
GUARD = "yrnode_needs_replay"
"""A key of `vllm_xargs` that accompanies a ticket with earlier steps.

Its value is invalid for vLLM, so a rank that would ignore the earlier steps rejects the request.
"""
_SERVER_ERROR = re.compile(
    rb'(?:event: error\n)?data: ?\{(?:"type": ?)?"error".*'
    rb'(?:"code": ?5\d\d|"type": ?"(?:api|internal|overloaded|server)_error"|"type": ?"InternalServerError")'
)


def find_api(path: str) -> str:
    """Return the member of APIS that has this path, or an empty string."""
    return next((api for api in APIS if path.endswith(api)), "")


def format_mark(*words: bytes) -> bytes:
    return PREFIX + b" ".join(words) + b"\n\n"


def create_ticket(steps: bytes | bytearray = b"") -> dict[str, Any]:
    """Return the entries of `vllm_xargs` that carry a ticket. `steps` has the step marks, each after a comma."""
    return {TICKET: f"[{VERSION}{steps.decode()}]", **({GUARD: {}} if steps else {})}


def has_ticket(body: Mapping[str, Any]) -> bool:
    return isinstance(body.get(ARGUMENTS), dict) and TICKET in body[ARGUMENTS]


def is_server_error(event: bytes) -> bool:
    return _SERVER_ERROR.match(event) is not None
