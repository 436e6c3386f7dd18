"""Answers that a test model recites, by prompt, and the requests that get them."""

from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT, cut_everywhere

_THINK = "<think>Which 文件?</think>"
_CALL = '<tool_call>\n{"name": "read", "arguments": {"path": "%s"}}\n</tool_call>'
ANSWERS = {
    "1": f"{_THINK}Looking.{_CALL % '甲.py'}\n{_CALL % 'b.md'}",
    "2": f"{_THINK}Done ✅, 完成. HALT now, or go on.",
    "3": _THINK + '{"path": "b.md"}',
}
PARSERS = {"reasoning-parser": "qwen3", "tool-call-parser": "hermes", "enable-auto-tool-choice": True}
_BASE = {"model": "tiny", "temperature": 0, "max_tokens": 200}


def _build_schema(path):
    return {"type": "object", "properties": {"path": path}, "required": ["path"], "additionalProperties": False}


def _chat(prompt, **fields):
    return {**_BASE, "messages": [{"role": "user", "content": prompt}], **fields}


def _format(path):
    return {"type": "json_schema", "json_schema": {"name": "file", "schema": _build_schema(path)}}


def _ask_for_response(prompt, **fields):
    return {"model": "tiny", "temperature": 0, "max_output_tokens": 200, "input": prompt, **fields}


_SCHEMA = _build_schema({"type": "string"})
_FUNCTION = {"name": "read", "parameters": _SCHEMA}
WITH_TOOLS = {
    CHAT: _chat("1", tools=[{"type": "function", "function": _FUNCTION}]),
    MESSAGES: _chat("1", tools=[{"name": "read", "input_schema": _SCHEMA}]),
    RESPONSES: _ask_for_response("1", tools=[{"type": "function", **_FUNCTION}]),
}
"""For each path, a request whose answer has thinking, a text and two tool calls."""
_FORCED = _format({"enum": ["other.txt"]})
_TEXT_FORMAT = {"format": {"type": "json_schema", "name": "file", "schema": _SCHEMA}}
CASES = {
    "tools": (CHAT, WITH_TOOLS[CHAT], "arguments 1", '"b.md"'),
    "text": (TEXT, {**_BASE, "prompt": "2"}, "text", "✅, 完成"),
    "stop": (CHAT, _chat("2", stop=["HALT now"]), "content", "完成"),
    "length": (CHAT, _chat("2", max_tokens=25), "finish", "length"),
    "hidden": (CHAT, _chat("2", include_reasoning=False), "content", "go on."),
    "schema": (CHAT, _chat("3", response_format=_format({"type": "string"})), "content", '{"path": "b.md"}'),
    # Only the grammar leads to this value.
    "forced": (CHAT, _chat("3", max_tokens=50, response_format=_FORCED), "content", "other.txt"),
    "message with tools": (MESSAGES, WITH_TOOLS[MESSAGES], "text", '文件?Looking.{"path": "甲.py"}'),
    "response with tools": (RESPONSES, WITH_TOOLS[RESPONSES], "text", '文件?Looking.{"path": "甲.py"}'),
    "response with schema": (RESPONSES, _ask_for_response("3", text=_TEXT_FORMAT), "text", '{"path": "b.md"}'),
}
"""The path, the request, and a field of its answer with a text that it has."""
AGENT_CASES = tuple(name for name, case in CASES.items() if case[0] in (MESSAGES, RESPONSES))
COMPLETION_CASES = tuple(name for name in CASES if name not in AGENT_CASES)


async def list_unequal_answers(url, names, at_once=4, step=1):
    """Return the first broken answers of each case that differ from the unbroken one, which precedes them."""
    unequal = []
    async for name, whole, broken in cut_everywhere(url, {name: CASES[name][:2] for name in names}, at_once, step):
        key, text = CASES[name][2:]
        assert text in whole.parts.get(key, ""), whole
        if wrong := [(at, answer) for at, answer in broken.items() if answer != whole]:
            unequal.append((name, whole, wrong[:3]))
    return unequal
