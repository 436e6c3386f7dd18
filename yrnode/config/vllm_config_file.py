"""Parse the file of vLLM's `--config`."""

from typing import Any

from yrnode.config.fields import to_text
from yrnode.config.vllm_arguments import normalize_name
from yrnode.config.yaml import parse_yaml

NULL_TEXT = "None"
"""The text that vLLM's parser gets for a key without a value."""


def parse_file_args(content: bytes, path: str) -> dict[str, Any]:
    """Return the flags of the file in the form of `args`. Raises UsageError if it is no mapping in YAML."""
    values = parse_yaml(content, path).data.items()
    # vLLM ignores an empty list. It ignores false too, or passes `--no-…`.
    return {normalize_name(key): _convert(value) for key, value in values if value is not False and value != []}


def _convert(value: object) -> object:
    if isinstance(value, list):
        return tuple(str(_convert(item)) for item in value)
    return value if isinstance(value, bool | dict) else NULL_TEXT if value is None else to_text(value)
