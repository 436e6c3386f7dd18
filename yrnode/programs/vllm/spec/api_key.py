"""Keep a rank's API key off its command line, which every user of the host can read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from yrnode.config.group import CONFIG_FLAG, Group

API_KEY_FLAG = "api-key"
API_KEY_VARIABLE = "VLLM_API_KEY"


def list_api_keys(value: object) -> tuple[str, ...]:
    """List the keys in a value of the flag or the variable. vLLM ignores an empty one."""
    return tuple(str(word) for word in (value if isinstance(value, tuple) else (value,)) if word)


def move_api_key(group: Group, args: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the flags without the key, and the variable that has it instead.

    The flag stays if the variable cannot replace it: that holds only one key, and a config file would override it.
    """
    written = args.get(API_KEY_FLAG)
    keys = list_api_keys(written)
    if written is True or len(keys) != 1 or args.get(CONFIG_FLAG) or API_KEY_VARIABLE in group.unset:
        return dict(args), {}
    return {flag: value for flag, value in args.items() if flag != API_KEY_FLAG}, {API_KEY_VARIABLE: keys[0]}
