"""Answers that a test model recites, by prompt, and the requests that get them."""

from tests.support.relay import cut_everywhere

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


_TOOLS = [{"type": "function", "function": {"name": "read", "parameters": _build_schema({"type": "string"})}}]
CASES = {
    "tools": (_chat("1", tools=_TOOLS), "arguments 1", '"b.md"'),
    "text": ({**_BASE, "prompt": "2"}, "text", "✅, 完成"),
    "stop": (_chat("2", stop=["HALT now"]), "content", "完成"),
    "length": (_chat("2", max_tokens=25), "finish", "length"),
    "hidden": (_chat("2", include_reasoning=False), "content", "go on."),
    "schema": (_chat("3", response_format=_format({"type": "string"})), "content", '{"path": "b.md"}'),
    # Only the grammar leads to this value.
    "forced": (_chat("3", max_tokens=50, response_format=_format({"enum": ["other.txt"]})), "content", "other.txt"),
}
"""The request, and a field of its answer with a text that it has."""


async def list_unequal_answers(url, names, at_once=4):
    unequal = []
    async for name, whole, broken in cut_everywhere(url, {name: CASES[name][0] for name in names}, at_once):
        _, key, text = CASES[name]
        assert text in whole.parts.get(key, ""), whole
        unequal += [(name, at, answer) for at, answer in enumerate(broken) if answer != whole][:3]
    return unequal
