"""The meaning of a key, as part of its type."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any


class Doc:
    """Describes a key for the JSON schema.

    `values`: those that this version knows. They are only examples, because a later one may add more.
    """

    def __init__(self, meaning: str, values: Iterable[Enum | str] = ()) -> None:
        self.meaning = meaning
        self.values = values

    def describe(self) -> dict[str, Any]:
        """Return the keywords for a JSON schema."""
        examples = [value.value if isinstance(value, Enum) else value for value in self.values]
        return {"description": self.meaning, **({"examples": examples} if examples else {})}

    def __get_pydantic_json_schema__(self, schema: Any, handler: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        return {**handler(schema), **self.describe()}
