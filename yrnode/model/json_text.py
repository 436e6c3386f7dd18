"""Parse JSON that other programs or users have written."""

import json
from typing import Any


def parse_json(text: str | bytes) -> Any:
    """Parse a JSON text. Raises ValueError if it is invalid or nested too deeply."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def parse_json_or(text: str | bytes, default: object) -> Any:
    try:
        return parse_json(text)
    except ValueError:
        return default


def parse_object(text: str | bytes) -> dict[str, Any]:
    """Parse a JSON object. Any other text gives an empty one."""
    value = parse_json_or(text, None)
    return value if isinstance(value, dict) else {}


def format_json_line(value: object) -> str:
    """Return JSON that escapes only unprintable characters.

    An escape ends with letters or digits, which would hide a following address or secret from the redaction.
    """
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)


def decode_body(body: bytes) -> Any:
    """Return the JSON of a body, or else its text."""
    return parse_json_or(body, body.decode("utf-8", "replace"))
