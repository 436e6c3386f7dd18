"""Request bodies like those of a coding agent: instructions, tools, and many turns with source code and Chinese."""

from __future__ import annotations

import argparse
import functools
import inspect
import json
import random
from collections.abc import Iterable
from typing import Any

TOOLS = 24
INSTRUCTION_LENGTH = 15_000
_SOURCE = inspect.getsource(argparse)
_ENGLISH = 'Read a file before you edit it, and run the tests with "make test" afterwards.\n'
_CHINESE = "我先读取这个文件。然后修改解析参数的函数并运行测试。"


def build_body(size: int, *, is_ascii: bool = False) -> bytes:
    """Return a chat request of about `size` bytes. Some clients escape all characters that are not ASCII."""
    encode = functools.partial(json.dumps, ensure_ascii=is_ascii, separators=(",", ":"))
    generator = random.Random(size)
    messages = [
        {"role": "system", "content": _ENGLISH * (INSTRUCTION_LENGTH // len(_ENGLISH))},
        {"role": "user", "content": _CHINESE * 20},
    ]
    body = {"model": "demo", "messages": messages, "tools": list(map(_build_tool, range(TOOLS))), "stream": True}
    length = len(encode(body).encode())
    while length < size:
        turn = _build_turn(generator)
        messages += turn
        length += len(encode(turn).encode())
    return encode(body).encode()


def vary_bodies(bodies: Iterable[bytes]) -> Iterable[bytes]:
    """Make each body a conversation of its own, so that a table by request or by conversation would grow."""
    return (body.replace(b"Read a file", b"%011x" % random.getrandbits(44), 1) for body in bodies)


def _build_tool(number: int) -> dict[str, Any]:
    properties = {name: {"type": "string", "description": _ENGLISH} for name in ("path", "pattern", "old", "new")}
    parameters = {"type": "object", "properties": properties, "required": ["path"], "additionalProperties": False}
    function = {"name": f"tool_{number}", "description": _ENGLISH * 12, "parameters": parameters}
    return {"type": "function", "function": function}


def _build_turn(generator: random.Random) -> list[dict[str, Any]]:
    """Return a tool call and its result. Every second result has a Chinese comment."""
    name = f"call_{generator.getrandbits(64):x}"
    start = generator.randrange(len(_SOURCE))
    code = generator.choice(("", f"# {_CHINESE}\n")) + _SOURCE[start : start + generator.randrange(100, 4000)]
    arguments = json.dumps({"path": "src/arguments.py", "offset": start})
    call = {"id": name, "type": "function", "function": {"name": "tool_0", "arguments": arguments}}
    return [
        {"role": "assistant", "content": _CHINESE * generator.randint(1, 5), "tool_calls": [call]},
        {"role": "tool", "tool_call_id": name, "content": code},
    ]
