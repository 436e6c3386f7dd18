"""Split a command line into named settings, so that two spellings of one command are equal. For example,

    serve /m -tp=2 --additional_config '{"a": {"b": 1}}'

has the settings `argument 1: serve`, `argument 2: /m`, `--tensor-parallel-size: 2` and `--additional-config.a.b: 1`.
"""

import json
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias

from yrnode.importer.model.partial_values import is_further_argument
from yrnode.model.grouping import group_pairs

Settings: TypeAlias = dict[str, str]
"""The values of flags and variables, by name. Parts of a value may be unknown."""
SWITCHED_ON = "true"
"""The value of a flag that stands alone."""
_FLAG = re.compile(r"--?[A-Za-z][^\s=]*(=.*)?", re.DOTALL)
_TEXT_OR_NUMBER = (".kv_port", ".lookup_rpc_port", ".engine_id")
"""The keys whose values vLLM converts, so that quotes make no difference."""
_PLAIN_TEXT = re.compile(r"(?!(true|false|null)$)[^-\d\[{\"].*", re.DOTALL)


def split_flags(words: Sequence[str]) -> tuple[list[str], list[tuple[str, list[str]]]]:
    """Return the words that belong to no flag, and each flag with its values."""
    leading: list[str] = []
    flags: list[tuple[str, list[str]]] = []
    for word in words:
        if _FLAG.fullmatch(word):
            name, equals, value = word.partition("=")
            flags.append((name, [value] if equals else []))
        elif flags and not is_further_argument(word, flags[-1][0], bool(flags[-1][1])):
            flags[-1][1].append(word)
        else:
            leading.append(word)
    return leading, flags


def read_command_line(words: Sequence[str], normalize_name: Callable[[str], str] = str) -> Settings:
    """Read the words after a program whose parser is not known. A repeated flag keeps all its values."""
    leading, flags = split_flags(words)
    values = group_pairs((normalize_name(name), join_values(given)) for name, given in flags)
    return number_arguments(leading) | {name: ", ".join(given) for name, given in values.items()}


def number_arguments(words: Sequence[str]) -> Settings:
    return {f"argument {number}": word for number, word in enumerate(words, 1)}


def join_values(words: Sequence[str]) -> str:
    """Join the values of a flag. Quotes keep one value with a blank apart from two values."""
    return " ".join(shlex.quote(word) if len(word.split()) != 1 else word for word in words) or SWITCHED_ON


def flatten_json(name: str, text: str) -> Settings:
    """Return a setting for each value in the JSON text. Raises ValueError for other text."""
    try:
        return dict(_list_leaves(name, json.loads(text)))
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _list_leaves(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _list_leaves(f"{name}.{key}", item)
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for position, item in enumerate(value):
            yield from _list_leaves(f"{name}[{position}]", item)
    elif isinstance(value, str) and (_PLAIN_TEXT.fullmatch(value) or name.endswith(_TEXT_OR_NUMBER)):
        yield name, value
    else:
        yield name, json.dumps(value, ensure_ascii=False, sort_keys=True)
