"""Parse YAML to plain values, with the line of every key.

The rules are those of YAML 1.2: `yes` and `on` are text, `012` is twelve. Tags are rejected. Aliases and `<<` work,
and what they expand to counts for the limits.
"""

import functools
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from yrnode.config import limits
from yrnode.config.characters import describe_character, find_punctuation
from yrnode.config.decoding import read_clean_text, replace_spaces
from yrnode.config.yaml_errors import (
    GLUED_KEY,
    TOO_DEEP,
    TOO_MANY_VALUES,
    LimitExceeded,
    describe_glued_key,
    explain_yaml_error,
)
from yrnode.model.errors import UsageError

KeyPath = tuple[str | int, ...]
"""Keys and list positions that lead to a value."""
KeyProblem = tuple[KeyPath, str]
"""A key, and what is wrong with its value and what to write."""

_CORE = "tag:yaml.org,2002:"
_KNOWN_TAGS = {_CORE + name for name in ("str", "int", "float", "bool", "null", "timestamp", "merge", "map", "seq")}
_INT = re.compile(r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_LONG_NUMBER = re.compile(rf"(?<!\d)\d{{{limits.MAX_DIGITS + 1}}}")
_SEPARATING_TAB = re.compile(r"^([ \t]*)(?=[^ \t#\r\n])|\t", re.MULTILINE)
"""The indentation of a line is matched only to skip it."""
_WORDS = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


class WrittenInt(int):
    """An integer that keeps its text: an environment variable gets `0x10`, not `16`."""

    text: str


class WrittenFloat(float):
    """A decimal number that keeps its text: `0.90` stays `0.90`."""

    text: str


@dataclass(frozen=True)
class Document:
    """The values of a file, and the line of each value. The first line is 1."""

    file: str
    data: dict[str, Any]
    lines: Mapping[KeyPath, int]
    unquoted: Mapping[KeyPath, str] = field(default_factory=dict)
    """The text of each value that has no quotes."""
    slips: Mapping[int, str] = field(default_factory=dict)
    """By line: a complete message about valid YAML that is probably a typing error."""
    glued: frozenset[KeyPath] = frozenset()
    """The items of lists that follow a comma without a space."""

    def get(self, path: KeyPath) -> Any:
        value: Any = self.data
        for part in path:
            value = value[part]
        return value

    def line(self, path: KeyPath) -> int:
        """Return the line of a key, or of the nearest parent in the file."""
        while path and path not in self.lines:
            # A flag may have been written with _ instead of -.
            spelled = (*path[:-1], str(path[-1]).replace("-", "_"))
            path = spelled if spelled in self.lines else path[:-1]
        return self.lines.get(path, 1)

    def format_problem(self, path: KeyPath, text: str) -> str:
        """Format a problem as one line: file, line, key and text."""
        where = f"{self.file}:{self.line(path)}"
        return f"{where}: {format_key_path(path)}: {text}" if path else f"{where}: {text}"


def format_key_path(path: KeyPath) -> str:
    """Format ("groups", "serve", "restart_with", 0) as `groups.serve.restart_with[0]`."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).lstrip(".")


def list_texts(value: object, path: KeyPath = ()) -> Iterator[tuple[KeyPath, str]]:
    """Yield all texts with their keys. The names in a mapping count as texts of that mapping."""
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from list_texts(key, path)
            yield from list_texts(item, (*path, key))


def is_plain_text(text: str) -> bool:
    """Return whether this text needs no quotes in YAML."""
    return text not in _WORDS and not _INT.fullmatch(text) and not _FLOAT.fullmatch(text)


def reject_large_file(content: bytes, file: str) -> None:
    if len(content) > limits.MAX_BYTES:
        limit = limits.format_length(limits.MAX_BYTES)
        raise limits.AboveLimit(f"{file}: the file has more than {limit}; is it a cluster file? Make it smaller")


def parse_yaml(content: bytes, file: str, *, is_stored: bool = False) -> Document:
    """Parse one YAML document, which must be a mapping. Raises UsageError with one line for each problem.

    `is_stored`: it is a revision, which must open even if its texts or numbers are too long for a new file.
    """
    reject_large_file(content, file)
    try:
        return _read_document(read_clean_text(content, file), file, is_stored)
    except LimitExceeded as error:
        line, problem = error.args
        raise limits.AboveLimit(f"{file}:{line}: {problem}") from None


def _read_document(text: str, file: str, is_stored: bool) -> Document:
    node = _compose(text, file)
    if node is None or (node.value == "" and node.style is None):
        raise UsageError(f"{file}:1: the file is empty; set cluster, nodes and groups")
    reader = _Reader(file, text, is_stored)
    data = reader.read(node, (), 0)
    if reader.problems:
        raise UsageError(*reader.problems)
    if not isinstance(data, dict):
        line = node.start_mark.line + 1
        raise UsageError(f"{file}:{line}: the file must be a mapping; use keys such as cluster: demo")
    return Document(file, data, reader.lines, reader.unquoted, reader.slips, frozenset(reader.glued))


@functools.lru_cache(maxsize=2)
def compose_text(text: str) -> Any:
    """Parse the text into YAML nodes, which are never changed.

    They are cached, because `apply` reads the current and the new text several times.
    """
    from yrnode.config.yaml_parser import create_parser

    if text.count(",") + text.count("\n") > limits.MAX_VALUES:
        # The scanner alone reaches a limit in less than half the time.
        _scan_literal_texts(text)
    return create_parser().compose(repair_spaces(text))


def repair_spaces(text: str) -> str:
    """Replace the spaces and tabs that separate words but stop the parser. Each character keeps its position."""
    text = replace_spaces(text)
    if "\t" not in text or _scan_literal_texts(text) is not None:
        return text
    spaced = _SEPARATING_TAB.sub(lambda found: " " if found[1] is None else found[1], text)
    parts = []
    end = 0
    for start, stop in _scan_literal_texts(spaced) or ():
        parts += [spaced[end:start], text[start:stop]]
        end = stop
    return "".join(parts) + spaced[end:]


def _scan_literal_texts(text: str) -> list[tuple[int, int]] | None:
    """Return where the quoted texts and the lines of block scalars are, or None if the text is no YAML."""
    from ruamel.yaml.error import YAMLError

    from yrnode.config.yaml_parser import create_parser

    try:
        tokens = [token for token in create_parser().scan(text) if getattr(token, "style", None)]
    except (YAMLError, ValueError):
        return None
    spans = ((token.start_mark.index, token.end_mark.index) for token in tokens)
    return [(start if text[start] in "'\"" else text.find("\n", start, end) + 1 or end, end) for start, end in spans]


def _compose(text: str, file: str) -> Any:
    from ruamel.yaml.error import MarkedYAMLError, YAMLError
    from ruamel.yaml.reader import ReaderError

    try:
        return compose_text(text)
    except MarkedYAMLError as error:
        line, cause = explain_yaml_error(error, text)
        raise UsageError(f"{file}:{line}: invalid YAML: {cause}") from None
    except ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise UsageError(f"{file}:{line}: a control character is in the text; remove it") from None
    except (YAMLError, ValueError) as error:
        first = (str(error).splitlines() or ["unknown"])[0]
        raise UsageError(f"{file}: invalid YAML: {first}; check the quotes and the indentation") from None


class _Reader:
    """Converts YAML nodes to values, and collects all problems instead of raising the first one.

    Only a limit ends it at once, with LimitExceeded.
    """

    def __init__(self, file: str, text: str, is_stored: bool) -> None:
        self._file = file
        self._text = text
        self._is_stored = is_stored
        self._text_length = 0
        self._value_count = 0
        self.lines: dict[KeyPath, int] = {}
        self.unquoted: dict[KeyPath, str] = {}
        self.slips: dict[int, str] = {}
        self.glued: set[KeyPath] = set()
        self.problems: list[str] = []

    def read(self, node: Any, path: KeyPath, depth: int) -> Any:
        self._count_value(node, depth)
        self.lines.setdefault(path, node.start_mark.line + 1)
        tag = str(node.tag)
        if tag not in _KNOWN_TAGS:
            # The name is left out, because it may be a secret without quotes.
            self._report(node, "a tag is not allowed; use the plain value, or quote a text that begins with !")
            return None
        if isinstance(node.value, str):
            self._count_text(node)
            if not node.style and not self._text.startswith("!", node.start_mark.index):
                self.unquoted[path] = node.value
            return _parse_scalar(node)
        if tag.endswith(":seq"):
            pairs = enumerate(pairwise(node.value), 1)
            self.glued.update((*path, at) for at, (a, b) in pairs if a.end_mark.index + 1 == b.start_mark.index)
            return [self.read(item, (*path, index), depth + 1) for index, item in enumerate(node.value)]
        values = {}
        for name, key, item in self._list_entries(node, path, depth):
            entry = (*path, name)
            self.lines[entry] = key.start_mark.line + 1
            values[name] = self.read(item, entry, depth + 1)
            self._find_slip(key, item)
        return values

    def _find_slip(self, key: Any, item: Any) -> None:
        """Find a typing error. The message has the column instead of the word, which may be a secret."""
        place = key.start_mark
        is_word = isinstance(item.value, str) and not item.style
        between = self._text[key.end_mark.index : item.start_mark.index] if is_word and not item.value else ":"
        if not key.style and (found := find_punctuation(key.value)):
            text = f"contains {describe_character(found[0])}"
        elif ":" not in between and (found := GLUED_KEY.match(key.value)):
            text = f"is read as a key without a value; {describe_glued_key(found[0])}"
        elif not key.style and re.search(r":[{[]", key.value):
            text = "is read as a part of the key; write a space after the colon"
        elif ":" not in between:
            text = "is read as a key without a value; use key: value, and a value with commas in [ ] or in quotes"
        elif is_word and item.start_mark.line > place.line and (found := GLUED_KEY.match(item.value)):
            place = item.start_mark
            text = f"is read as text, not as a key and its value; {describe_glued_key(found[0])}"
        else:
            return
        line = place.line + 1
        self.slips.setdefault(line, f"{self._file}:{line}: the word in column {place.column + 1} {text}")

    def _list_entries(self, node: Any, path: KeyPath, depth: int) -> Iterator[tuple[str, Any, Any]]:
        """List name, key and value of each entry. Entries of merged mappings follow, unless the mapping has them."""
        seen: dict[str, int] = {}
        merged: list[Any] = []
        for key, item in node.value:
            line = key.start_mark.line + 1
            name = key.value
            self._count_text(key)
            if key.tag == _CORE + "merge":
                merged += item.value if str(item.tag).endswith(":seq") else [item]
            elif not isinstance(name, str) or not name:
                self._report(key, "a key must be a string, followed by a colon")
            elif name in seen:
                place = format_key_path((*path, name))
                self._report(key, f"{place} is set twice, on lines {seen[name]} and {line}; keep one")
            else:
                seen[name] = line
                yield name, key, item
        for source in merged:
            if not str(source.tag).endswith(":map"):
                self._report(source, "<< takes a mapping; use << : *name of one")
            else:
                self._count_value(source, depth)
                for name, key, item in self._list_entries(source, path, depth + 1):
                    if name not in seen:
                        seen[name] = key.start_mark.line + 1
                        yield name, key, item

    def _count_value(self, node: Any, depth: int) -> None:
        self._value_count += 1
        if depth > limits.MAX_DEPTH:
            raise LimitExceeded(node.start_mark.line + 1, TOO_DEEP)
        if self._value_count > limits.MAX_VALUES:
            raise LimitExceeded(node.start_mark.line + 1, TOO_MANY_VALUES)

    def _count_text(self, node: Any) -> None:
        if self._is_stored:
            return
        line = node.start_mark.line + 1
        self._text_length += len(node.value) + len(": ,")
        if self._text_length > limits.MAX_TEXT_LENGTH:
            limit = limits.format_length(limits.MAX_TEXT_LENGTH)
            raise LimitExceeded(line, f"aliases repeat more than {limit} of text; write it once, for all nodes")
        if isinstance(node.value, str) and _LONG_NUMBER.search(node.value):
            raise LimitExceeded(line, f"a number has more than {limits.MAX_DIGITS} digits; use a smaller one")

    def _report(self, node: Any, text: str) -> None:
        if len(self.problems) < limits.MAX_PROBLEMS:
            self.problems.append(f"{self._file}:{node.start_mark.line + 1}: {text}")


def _parse_scalar(node: Any) -> Any:
    text: str = node.value
    if node.style is not None or node.tag == _CORE + "str":
        return text
    if text in _WORDS:
        return _WORDS[text]
    number: WrittenInt | WrittenFloat
    if _INT.fullmatch(text) and len(text) < 40:
        base = {"0o": 8, "0x": 16}.get(text[:2], 10)
        number = WrittenInt(text, base)
    elif _FLOAT.fullmatch(text) and math.isfinite(float(text)):
        number = WrittenFloat(text)
    else:
        return text
    number.text = text
    return number
