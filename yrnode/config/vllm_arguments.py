"""Read the command line of `vllm serve`, which has several spellings for one flag.

The proof of the importer and the fake vLLM have their own readers, so that they do not share an error of this one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from yrnode.model.json_text import parse_json_or

SHORT_NAMES = {
    "-tp": "tensor-parallel-size",
    "-pp": "pipeline-parallel-size",
    "-dp": "data-parallel-size",
    "-dpn": "data-parallel-rank",
    "-dpr": "data-parallel-start-rank",
    "-dpl": "data-parallel-size-local",
    "-dpa": "data-parallel-address",
    "-dpp": "data-parallel-rpc-port",
    "-dpb": "data-parallel-backend",
    "-dph": "data-parallel-hybrid-lb",
    "-dpe": "data-parallel-external-lb",
    "-dpm": "data-parallel-multi-port-external-lb",
    "-dcp": "decode-context-parallel-size",
    "-pcp": "prefill-context-parallel-size",
    "-ep": "enable-expert-parallel",
    "-asc": "api-server-count",
    "-n": "nnodes",
    "-r": "node-rank",
    "-q": "quantization",
    "-O": "optimization-level",
    "-ac": "attention-config",
    "-cc": "compilation-config",
    "-dc": "diffusion-config",
    "-sc": "speculative-config",
}
ABBREVIATIONS = {
    "tensor": "tensor-parallel-size",
    "pipeline": "pipeline-parallel-size",
    "served": "served-model-name",
    "kv-t": "kv-transfer-config",
}
"""The flags that are often abbreviated, by their shortest abbreviation. vLLM accepts any beginning that fits only one
flag, which depends on its release. So any other abbreviation stays an unknown flag."""
_FLAG = re.compile(r"--?(?P<name>[A-Za-z][^.=\s]*(?:\.[^.=\s]+)*)(?:=(?P<value>.*))?", re.DOTALL)


def normalize_name(name: str) -> str:
    """Write `max_model_len` as `max-model-len`. The keys of JSON after a dot stay as they are."""
    head, dot, keys = name.partition(".")
    return head.replace("_", "-") + dot + keys


@lru_cache(maxsize=1024)
def normalize_flag(word: str) -> str:
    """Write a flag with its full name: `-tp=2` and `--tensor=2` become `--tensor-parallel-size=2`.

    Any other word stays as it is.
    """
    if re.fullmatch(r"-O[0-9]", word):
        word = f"-O={word[2:]}"
    flag, equals, value = word.partition("=")
    flag, dot, keys = flag.partition(".")
    if flag in SHORT_NAMES:
        name = SHORT_NAMES[flag]
    elif flag.startswith("--"):
        name = normalize_name(flag[2:])
        name = complete_name(name, (full for start, full in ABBREVIATIONS.items() if name.startswith(start)))
    else:
        return word
    return f"--{name}{dot}{keys}{equals}{value}"


def complete_name(name: str, known: Iterable[str]) -> str:
    """Return the first known flag that this name may abbreviate, or else the name itself."""
    return next((full for full in known if full.startswith(name)), name)


def convert_to_args(words: Iterable[str]) -> dict[str, Any]:
    """Convert a command line to `args`: `--a 1 --b` becomes `{"a": "1", "b": True}`."""
    flags = _split_flags(map(normalize_flag, words))
    return {name: values[0] if len(values) == 1 else values or True for name, values in flags}


def parse_command_line(words: Iterable[str]) -> dict[str, Any]:
    """Return the value of each flag by its full name, with JSON decoded and dotted keys merged."""
    whole: dict[str, Any] = {}
    dotted: dict[str, Any] = {}
    for name, values in _split_flags(map(normalize_flag, words)):
        _set_value(dotted if "." in name else whole, name.split("."), _parse_value(values))
    # Dotted keys replace the whole value of their flag.
    return whole | dotted


def parse_number(value: object, default: float) -> float:
    """Convert a flag's value to a number, or return the default. vLLM's parser reports an invalid value."""
    try:
        return float(str(value))
    except ValueError:
        return default


def _split_flags(words: Iterable[str]) -> list[tuple[str, list[str]]]:
    """List each flag with its values. Words before the first flag are left out."""
    found: list[tuple[str, list[str]]] = []
    for word in words:
        if flag := _FLAG.fullmatch(word):
            found.append((normalize_name(flag["name"]), [] if flag["value"] is None else [flag["value"]]))
        elif found:
            found[-1][1].append(word)
    return found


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
