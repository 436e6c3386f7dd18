"""Helpers to read requests and send responses through ASGI, the interface between uvicorn and vLLM's app."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Message, Receive, Send], Awaitable[None]]


async def read_body(receive: Receive) -> Message:
    """Read the whole request body into one message. Its type is `http.disconnect` if the client has left."""
    messages = [await receive()]
    while messages[-1].get("more_body"):
        messages.append(await receive())
    return {**messages[-1], "body": b"".join(message.get("body", b"") for message in messages)}


def put_back(message: Message, receive: Receive) -> Receive:
    """Return a `receive` function that first yields a message which has already been read."""
    received = [message]

    async def receive_again() -> Message:
        return received.pop() if received else await receive()

    return receive_again


def read_header(scope: Message, name: str) -> str:
    return next((value.decode("latin-1") for key, value in scope["headers"] if key == name.encode()), "")


def begins_event_stream(message: Message) -> bool:
    return any(value.startswith(b"text/event-stream") for _, value in message["headers"])


async def send_response(send: Send, status: int, headers: Mapping[str, str], body: bytes) -> None:
    fields = [(name.encode(), value.encode()) for name, value in headers.items()]
    fields.append((b"content-length", b"%d" % len(body)))
    await send({"type": "http.response.start", "status": status, "headers": fields})
    await send({"type": "http.response.body", "body": body})


async def send_error(send: Send, status: int, message: str) -> None:
    """Send an error response whose JSON body the clients of both OpenAI and Anthropic can parse."""
    kind = "invalid_request_error" if status < 500 else "api_error"
    body = {"type": "error", "error": {"message": message, "type": kind, "param": None, "code": status}}
    await send_response(send, status, {"content-type": "application/json"}, json.dumps(body).encode())
