"""A text for operators in English and in Chinese, both made of the same values.

    Message("was killed by {}", "被 {} 终止", signal_name)

A `Message` is its English text, so it fits wherever a `str` does. The web page and the notifications read its Chinese
form. A plain `str`, such as a line of a log or a text of an earlier release, is shown as it is in both languages.
`+`, `format`, `join_messages` and a surrounding `Message` keep the Chinese form. Every other operation on strings
drops it, so it never outlives a redaction or a cut of the English text.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

Language = Literal["en", "zh"]

CHINESE_SUFFIX = "_zh"
"""A stored record has the Chinese form of its field `message` in the key `message_zh`."""
_CHINESE_SEPARATORS = {"; ": "；", ", ": "，", ": ": "："}


class Message(str):
    """The two templates are those of `str.format`. A value that is a message has each language in its template."""

    chinese: str

    def __new__(cls, english: str, chinese: str, *values: object) -> Message:
        message = super().__new__(cls, str.format(english, *values) if values else english)
        message.chinese = str.format(chinese, *map(_convert_value, values)) if values else chinese
        return message

    def format(self, *values: object) -> Message:  # type: ignore[override]
        """Insert the values into a message that was created without them."""
        return Message(self, self.chinese, *values)

    def __str__(self) -> str:
        # So the text of an exception keeps both languages.
        return self

    def __getnewargs__(self) -> tuple[str, str]:  # type: ignore[override]
        return super().__str__(), self.chinese

    def __add__(self, other: str) -> Message:
        return Message("{}{}", "{}{}", self, other)

    def __radd__(self, other: str) -> Message:
        return Message("{}{}", "{}{}", other, self)


def to_chinese(value: Any) -> Any:
    """Return the Chinese form of a message, and any other value as it is."""
    return value.chinese if isinstance(value, Message) else value


def _convert_value(value: object) -> object:
    """Return a value for the Chinese template. The text of an object, such as a `Cause`, may be a message too."""
    text = value if isinstance(value, str | int | float) else str(value)
    return text.chinese if isinstance(text, Message) else value


def join_messages(separator: str, parts: Iterable[str | None]) -> Message:
    """Join the parts that are not empty, with the punctuation of each language."""
    present = [part for part in parts if part]
    chinese_separator = _CHINESE_SEPARATORS.get(separator) or to_chinese(separator)
    return Message(separator.join(present), chinese_separator.join(map(to_chinese, present)))


def add_remark(text: str, remark: str) -> str:
    """Append a remark in parentheses, unless it is empty."""
    return Message("{} ({})", "{}（{}）", text, remark) if remark else text


def remove_auxiliary(predicate: str) -> Message:
    """Shorten "was killed" to "killed", for a place without its subject in front."""
    return Message(predicate.removeprefix("was "), to_chinese(predicate))


def place_on_node(name: str, node: str) -> str:
    return Message("{0} on {1}", "{1} 上的 {0}", name, node)


def localize(data: Any, language: Language) -> Any:
    """Return JSON data with its messages in the language."""
    if language == "en":
        return data
    if isinstance(data, dict):
        return {to_chinese(key): localize(item, language) for key, item in data.items()}
    if isinstance(data, list | tuple):
        return [localize(item, language) for item in data]
    return to_chinese(data)
