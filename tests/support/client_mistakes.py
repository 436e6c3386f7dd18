"""Requests that a real vLLM rejects, for each API."""

import json

from tests.support.streams import CHAT, MESSAGES, RESPONSES
from tests.support.text_client import APIS, TextClient, build_body

COUNT_TOKENS = f"{MESSAGES}/count_tokens"
_CLOSED_CONNECTION = "Exception in ASGI application"
"""uvicorn logs this before it closes a connection that the relay would use again."""
_IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
_SCHEMA = {"type": "json_schema", "name": "result", "schema": {"type": "no-such-type"}}
_INVALID_SCHEMAS = {
    CHAT: {"response_format": {"type": "json_schema", "json_schema": _SCHEMA}},
    MESSAGES: {"output_config": {"format": _SCHEMA}},
    RESPONSES: {"text": {"format": _SCHEMA}},
}


def list_mistakes(release, max_model_len):
    """Yield the name, the path and the body."""
    too_long = " a" * (max_model_len + 1)
    for path in APIS:
        yield "context", path, build_body(path, too_long, 5)
        yield "top_p", path, build_body(path, "Hello", 5, top_p=7)
    for path, fields in _INVALID_SCHEMAS.items():
        yield "schema", path, build_body(path, "Hello", 5, **fields)
    yield "max_tokens", MESSAGES, build_body(MESSAGES, "Hello", max_model_len + 1)
    yield "empty stop", MESSAGES, build_body(MESSAGES, "Hello", 5, stop_sequences=[""])
    yield "image", MESSAGES, build_body(MESSAGES, [_IMAGE], 5)
    yield "image", COUNT_TOKENS, build_body(MESSAGES, [_IMAGE], 5)
    # vLLM 0.35 counts the tokens of such a prompt.
    if release.startswith("0.23."):
        yield "context", COUNT_TOKENS, build_body(MESSAGES, too_long, 5)


async def assert_that_mistakes_get_400(node, client: TextClient, release, model, max_model_len):
    """They must be the first requests of the node's relay."""
    mistakes = list(list_mistakes(release, max_model_len))
    mishandled = []
    for name, path, body in mistakes:
        for is_stream in (False, True):
            async with client.post(path, body | {"model": model, "stream": is_stream}) as response:
                text = await response.text()
            if not (response.status == 400 and _has_form_of_api(path, json.loads(text))):
                mishandled.append(f"{name} on {path}, stream={is_stream}: {response.status} {text[-400:]}")
    assert not mishandled, "\n".join(mishandled)
    node.wait("the relay's counts", lambda: _count_ended(node.read_counts()) >= 2 * len(mistakes))
    assert node.read_counts()["delayed"] == 0
    assert node.status()["incidents"] == []
    logs = node.dir.glob("n0/log/rank-*")
    assert not any(_CLOSED_CONNECTION in log.read_text(errors="replace") for log in logs)


def _count_ended(counts):
    return counts.get("answered", 0) + counts.get("refused", 0)


def _has_form_of_api(path, body):
    if path.startswith(MESSAGES):
        return (body.get("type"), body["error"]["type"]) == ("error", "invalid_request_error")
    return {"message", "code"} <= set(body["error"])
