"""Read the token counts and the finish reason from the last bytes of a response, without parsing it."""

from __future__ import annotations

import re

from yrnode.relay.protocol.record import RequestRecord

TAIL_BYTES = 2048
# Inside a JSON string, the closing quote of these names would be escaped.
_PROMPT_TOKENS = re.compile(rb'"(?:prompt|input)_tokens": ?(\d{1,9})\b')
_COMPLETION_TOKENS = re.compile(rb'"(?:completion|output)_tokens": ?(\d{1,9})\b')
_FINISH_REASON = re.compile(
    rb'"(?:finish|stop)_reason": ?"(stop|length|tool_calls|content_filter|abort|error|repetition'
    rb'|end_turn|max_tokens|stop_sequence|tool_use)"'
)
"""Matches only the known finish reasons, because vLLM's `stop_reason` may be a text from the request."""
_BLANK_TEXT = re.compile(rb'"(?:content|text)": ?(?:""|null|\[\])')
_TOOL_CALL = re.compile(rb'"(?:arguments|tool_use)"')
_REASONING = re.compile(rb'"reasoning(?:_content)?": ?"[^"]')


def read_response_end(tail: bytes, record: RequestRecord) -> None:
    """Add the token counts and the finish reason to the record, from the last bytes of a response of any API.

    The response is not parsed.
    """
    if counts := _PROMPT_TOKENS.findall(tail):
        record.prompt_tokens = int(counts[-1])
    if counts := _COMPLETION_TOKENS.findall(tail):
        record.completion_tokens = int(counts[-1])
    if reasons := _FINISH_REASON.findall(tail):
        record.finish_reason = reasons[-1].decode()
    if not record.is_stream:
        # Without a reasoning parser, a replica would return the unfinished reasoning as its text.
        is_still_reasoning = record.finish_reason == "length" and _REASONING.search(tail)
        record.is_blank = bool(_BLANK_TEXT.search(tail)) and not (_TOOL_CALL.search(tail) or is_still_reasoning)
