"""Find values that are valid, but probably not what was meant. They stay as they are written, and get a warning.

No message repeats a value, which may be a secret.
"""

import re
from collections.abc import Iterator
from typing import Any

from yrnode.config.characters import describe_character, find_punctuation
from yrnode.config.fields import ValueKind, normalize_vllm_flag
from yrnode.config.spellings import BOOLEAN_WORDS
from yrnode.config.value_kinds import list_values
from yrnode.config.vllm_switches import WITH_SEVERAL_VALUES
from yrnode.config.yaml import Document, KeyPath, KeyProblem

_LOADER_NAMES = r"(?:ORIGIN|LIB|PLATFORM)\b"
"""The dynamic loader replaces them itself."""
_SHELL_SYNTAX = r"\$\(|\$\{\w+[^\w}]"
_UNEXPANDED_IN_ENV = re.compile(rf"(?<![A-Za-z0-9\\$])\$(?!{_LOADER_NAMES})[A-Za-z_]|{_SHELL_SYNTAX}")
_UNEXPANDED = re.compile(rf"(?<![A-Za-z0-9\\$])\$[A-Z_]|\$\{{\w+\}}|{_SHELL_SYNTAX}")
_REST_OF_COMMAND = re.compile(r" \\$| --[a-z]")


def find_doubtful_values(document: Document) -> Iterator[KeyProblem]:
    for path, text in document.unquoted.items():
        if found := find_punctuation(text):
            yield path, f"it contains {describe_character(found[0])}, or put the value in quotes"
    for kind, path, value in list_values(document.data):
        if kind is ValueKind.JSON:
            yield from _check_json(document, path, value)
        elif kind in (ValueKind.PATH, ValueKind.MODEL) and isinstance(value, str):
            yield from _check_path(path, value)
        elif kind in (ValueKind.ENV, ValueKind.ARGS, ValueKind.FLAGS) and isinstance(value, dict):
            for name, item in value.items():
                check = _check_variable if kind is ValueKind.ENV else _check_flag
                yield from check(document, (*path, name), item)


def _check_path(path: KeyPath, text: str) -> Iterator[KeyProblem]:
    if "\n" in text:
        yield path, "it contains a line break; write the path on one line"
    yield from _check_references(path, text)


def _check_references(path: KeyPath, text: str) -> Iterator[KeyProblem]:
    if _UNEXPANDED.search(text):
        yield path, "its $ is passed as it is, because only env replaces variables; write the value itself"


def _check_variable(_: Document, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    if isinstance(value, str) and _UNEXPANDED_IN_ENV.search(value):
        yield path, "its $ is passed as it is; for the value of a variable, write ${NAME}"


def _check_flag(document: Document, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    flag = normalize_vllm_flag(str(path[-1]))
    yield from _check_json(document, path, value) if isinstance(value, dict) else ()
    is_word = isinstance(value, str) and document.unquoted.get(path, "").lower() in BOOLEAN_WORDS
    # The worker and etcd have no flags without a value, and a dotted key has got its boolean as text.
    if is_word and path[0] in ("groups", "router") and "." not in flag:
        yield path, "it is passed as text; write true or false for a flag without a value, or put it in quotes"
    texts = {(*path, at): word for at, word in enumerate(value)} if isinstance(value, list) else {path: value}
    for place, text in texts.items():
        if not isinstance(text, str) or text.startswith(("{", "[")):
            continue
        is_unquoted = place in document.unquoted
        yield from _check_references(place, text)
        if is_unquoted and _REST_OF_COMMAND.search(text):
            yield place, "it looks like a part of a command line; write each flag as a key of its own"
        elif flag in WITH_SEVERAL_VALUES and (is_unquoted or place == path) and re.search(r"\S[\s,]+\S", text):
            yield place, 'it is passed as one value; for several, write a list such as [a, b]; for one, ["a b"]'


def _check_json(document: Document, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _check_json(document, (*path, key), item)
    elif document.unquoted.get(path) == "None":
        yield path, 'None is passed as text; write null, or "None" for the text'
