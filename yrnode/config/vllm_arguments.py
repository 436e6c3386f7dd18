"""Read `args` of the cluster file as vLLM reads the command line, which has several spellings for one flag."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from yrnode.config.arguments import format_arguments, merge_node_args
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.layout import list_group_nodes
from yrnode.model.derived import derive_once
from yrnode.model.json_text import parse_json_or

_FLAG = re.compile(r"--?(?P<name>[A-Za-z][^.=\s]*)(?P<keys>(?:\.[^.=\s]+)*)(?:=(?P<value>.*))?", re.DOTALL)


def parse_flags(args: Mapping[str, Any]) -> dict[str, Any]:
    """By flag, with JSON decoded. It parses the command line, because a list in `args` can contain further flags."""
    return parse_command_line(format_arguments(args))


def parse_command_line(words: Iterable[str]) -> dict[str, Any]:
    """Return the value of each flag, with JSON decoded."""
    found: list[tuple[str, list[str], list[str]]] = []
    for word in words:
        if flag := _FLAG.fullmatch(word):
            name = flag["name"].replace("_", "-")
            # vLLM accepts abbreviations. Any other one is an unknown flag, which errs on the safe side.
            name = KV_TRANSFER_KEY if name.startswith("kv-t") and KV_TRANSFER_KEY.startswith(name) else name
            found.append((name, flag["keys"].split(".")[1:], [flag["value"]] if flag["value"] else []))
        elif found:
            found[-1][2].append(word)
    whole: dict[str, Any] = {}
    dotted: dict[str, Any] = {}
    for name, keys, values in found:
        _set_value(dotted if keys else whole, [name, *keys], _parse_value(values))
    # Dotted keys replace the whole value of their flag.
    return whole | dotted


@derive_once
def is_encoder_group(group: Group) -> bool:
    """Whether its ranks run only the encoder of a multimodal model."""
    flags = parse_flags(merge_node_args(group, next(iter(list_group_nodes(group)), "")))
    transfer = flags.get("ec-transfer-config")
    return "mm-encoder-only" in flags or (isinstance(transfer, dict) and transfer.get("ec_role") == "ec_producer")


def parse_number(value: object, default: float) -> float:
    """A missing or invalid value of a flag counts as the default. vLLM's parser reports the latter."""
    try:
        return float(str(value))
    except ValueError:
        return default


def _parse_value(words: list[str]) -> Any:
    if len(words) != 1:
        return words or True
    return parse_json_or(words[0], words[0])


def _set_value(table: dict[str, Any], path: list[str], value: Any) -> None:
    for key in path[:-1]:
        if not isinstance(table.get(key), dict):
            table[key] = {}
        table = table[key]
    table[path[-1]] = value
