"""Expand words as bash does: with `A="x y"`, the text `$A "$A" ${B:-z}` has the words `x`, `y`, `x y` and `z`.

What is not known, such as the output of a command, stays in the word as an unknown part (see partial_values.py).
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias

from yrnode.model.errors import UsageError
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.shell_script import Script
from yrnode.script_importer.syntax_tree import SyntaxNode

MAX_EXPANDED_CHARS = 4 * 1024 * 1024
_OUTPUTS = ("command_substitution", "process_substitution", "arithmetic_expansion")
_OPERATORS = ("", ":-", "-", ":=", "=", ":+", "+")
_UNSET = partial_values.UNKNOWN_START + partial_values.VARIABLE

_ESCAPE = re.compile(r"\\(\n|.|$)", re.DOTALL)
_ESCAPE_IN_QUOTES = re.compile(r'\\([$`"\\\n])')
_ANSI_ESCAPE = re.compile(r"\\(.?)", re.DOTALL)
_ANSI_CODES = {"n": "\n", "t": "\t", "\\": "\\", "'": "'", '"': '"'}

ExpandedFields: TypeAlias = list[tuple[str, bool]]
"""The texts that a part of a word becomes: several for an array, or for an unquoted value with blanks. Each is marked
as a word that remains if it is empty, as `""` does."""


class WordExpander:
    """Expands words with the present variables of a script."""

    def __init__(
        self,
        source: bytes,
        script: Script,
        parameters: Mapping[str, str],
        report_unread: Callable[[SyntaxNode, str], None],
    ) -> None:
        self._source = source
        self._script = script
        self._parameters = parameters
        self._report_unread = report_unread
        self._chars_left = MAX_EXPANDED_CHARS

    def get_text(self, node: SyntaxNode) -> str:
        """Return the text of a node as it is written."""
        return self._source[node.start : node.end].decode("utf-8", "replace")

    def expand_words(self, nodes: Iterable[SyntaxNode]) -> list[str]:
        """Expand the words of a command or an array."""
        words: list[list[SyntaxNode]] = []
        for node in nodes:
            # Only a backslash and a newline between two nodes: bash sees one word, the parser two.
            if words and not self._source[words[-1][-1].end : node.start].replace(b"\\\n", b""):
                words[-1].append(node)
            else:
                words.append([node])
        return [text for word in words for text in self._expand_word(word)]

    def expand_value(self, node: SyntaxNode) -> str:
        """Expand the right side of an assignment, which always is one text."""
        value = "".join(_join_fields(self._expand_part(part, quoted=True)) for part in _list_parts(node))
        self._limit_size([value])
        return value

    def report_patterns(self, nodes: Iterable[SyntaxNode]) -> None:
        """Add a note for words that bash would replace by file names, or expand as braces."""
        for node in nodes:
            bare = [self.get_text(part) for part in (node.children or (node,)) if part.type in ("word", "{")]
            if "{" in bare or any("*" in text or "?" in text for text in bare):
                self._report_unread(node, "patterns and braces are not expanded; write the words out")

    def _expand_word(self, nodes: Iterable[SyntaxNode]) -> list[str]:
        parts = [part for node in nodes for part in _list_parts(node)]
        words = [text for text, remains in self._expand_parts(parts, quoted=False) if text or remains]
        self._limit_size(words)
        return words

    def _limit_size(self, texts: Sequence[str]) -> None:
        """Stop at a script whose variables double each other."""
        self._chars_left -= sum(map(len, texts)) + len(texts)
        if self._chars_left < 0:
            raise UsageError(f"{self._script.file}: its variables become too long; is it a deployment script?")

    def _expand_parts(self, parts: Sequence[SyntaxNode], quoted: bool) -> ExpandedFields:
        """Expand adjacent parts: the last text of one and the first text of the next are one word."""
        fields: ExpandedFields = []
        for part in parts:
            first, *others = self._expand_part(part, quoted) or [("", False)]
            if fields:
                text, remains = fields.pop()
                first = text + first[0], remains or first[1]
            fields += [first, *others]
        return fields

    def _expand_part(self, node: SyntaxNode, quoted: bool) -> ExpandedFields:
        """Expand one part of a word. `quoted`: the values of variables are not split at blanks."""
        match node.type:
            case "raw_string":
                return [(self.get_text(node)[1:-1], True)]
            case "string":
                return self._expand_string(node)
            case "translated_string":
                return [field for part in node.list_children("string") for field in self._expand_string(part)]
            case "ansi_c_string":
                return [(self._expand_ansi_string(node), True)]
            case "simple_expansion" | "expansion":
                return self._expand_variable(node, quoted)
            case "concatenation":
                return self._expand_parts(node.children, quoted)
            case kind if kind in _OUTPUTS:
                return self._keep_unknown(node, "the output of a command is not known; write the value")
            case "array":
                self._report_unread(node, "an array is not supported here")
                return []
            case _:
                return [(self._expand_bare_text(node), True)]

    def _keep_unknown(self, node: SyntaxNode, reason: str) -> ExpandedFields:
        self._report_unread(node, reason)
        text = self.get_text(node)
        for mark in (partial_values.UNKNOWN_START, partial_values.UNKNOWN_END):
            text = text.replace(mark, "")
        return [(partial_values.mark_unknown(partial_values.OUTPUT, text), True)]

    def _expand_bare_text(self, node: SyntaxNode) -> str:
        text = self.get_text(node)
        if text == "~" or text.startswith("~/"):
            return self._get_value("HOME") + text[1:]
        return _ESCAPE.sub(lambda m: m[1].strip("\n"), text)

    def _expand_string(self, node: SyntaxNode) -> ExpandedFields:
        """Expand text in double quotes. The parser has no nodes for the text between the variables."""
        fields: ExpandedFields = [("", False)]
        at = node.start + 1
        has_empty_array = False
        for part in node.list_children("simple_expansion", "expansion", *_OUTPUTS):
            expanded = self._expand_part(part, quoted=True)
            has_empty_array = has_empty_array or not expanded
            first, *others = expanded or [("", False)]
            fields = [*fields[:-1], (fields[-1][0] + self._unescape(at, part.start) + first[0], True), *others]
            at = part.end
        last = fields[-1][0] + self._unescape(at, node.end - 1)
        # "${A[@]}" without elements is no word at all, not an empty one.
        return [*fields[:-1], (last, bool(last) or not has_empty_array)]

    def _unescape(self, start: int, end: int) -> str:
        """In double quotes, a backslash is special only before $ ` " \\ and a newline."""
        return _ESCAPE_IN_QUOTES.sub(lambda m: m[1].strip("\n"), self._source[start:end].decode("utf-8", "replace"))

    def _expand_ansi_string(self, node: SyntaxNode) -> str:
        text = self.get_text(node)[2:-1]
        if not _ANSI_CODES.keys() >= set(_ANSI_ESCAPE.findall(text)):
            self._report_unread(node, "this escape sequence is not supported; write the character")
        return _ANSI_ESCAPE.sub(lambda m: _ANSI_CODES.get(m[1], m[0]), text)

    def _expand_variable(self, node: SyntaxNode, quoted: bool) -> ExpandedFields:
        """Expand `$X`, `${X}`, `${X:-default}`, `$4` or `${X[@]}`."""
        parts = [part for part in node.children if part.type not in ("$", "${", "}")]
        if not parts:
            return [(self.get_text(node), True)]
        variable, *rest = parts
        name = self.get_text(variable)
        operator = rest[0].type if rest else ""
        if variable.type == "subscript":
            array = next(map(self.get_text, variable.list_children("variable_name")), "")
            if not rest and name in (f"{array}[@]", f"{array}[*]"):
                return self._expand_array(array, quoted)
        elif (name.isdecimal() or variable.type == "variable_name") and operator in _OPERATORS:
            return self._expand_name(name, operator, rest[1:], quoted)
        return self._keep_unknown(node, "this expansion is not supported; write the value")

    def _expand_name(
        self, name: str, operator: str, alternative: Sequence[SyntaxNode], quoted: bool
    ) -> ExpandedFields:
        value = self._get_value(name)
        if operator:
            unset = name not in self._parameters if name.isdecimal() else value.startswith(_UNSET)
            value = "" if unset else value
            empty = not value and (unset or operator[0] == ":" or name in self._script.unset)
            # "-" and "=" replace an empty value, "+" any other.
            if ("+" in operator) != empty:
                fields = self._expand_parts(alternative, quoted)
                return [(_join_fields(fields), True)] if quoted else fields
            value = "" if "+" in operator else value
        return [(value, True)] if quoted else _split_value(value)

    def _expand_array(self, name: str, quoted: bool) -> ExpandedFields:
        self._script.used.add(name)
        elements = self._script.arrays.get(name, ())
        if quoted:
            return [(element, True) for element in elements]
        return [field for element in elements for field in _split_value(element)]

    def _get_value(self, name: str) -> str:
        """Return the value of a variable or parameter."""
        script = self._script
        script.used.add(name)
        if name.isdecimal():
            return self._parameters.get(name, partial_values.mark_unknown(partial_values.PARAMETER, name))
        if name in script.arrays:
            return next(iter(script.arrays[name]), "")
        default = "" if name in script.unset else partial_values.mark_unknown(partial_values.VARIABLE, name)
        return script.variables.get(name, default)


def _list_parts(node: SyntaxNode) -> tuple[SyntaxNode, ...]:
    return node.children if node.type == "concatenation" else (node,)


def _join_fields(fields: ExpandedFields) -> str:
    return " ".join(text for text, _ in fields)


def _split_value(value: str) -> ExpandedFields:
    """Split an unquoted value at blanks. A blank at its start or end separates it from the adjacent text."""
    separator = [("", False)]
    words = [(word, True) for word in partial_values.split_words(value)]
    head = value[:1].isspace()
    tail = value[-1:].isspace()
    return [*(separator if head else []), *words, *(separator if tail else [])] or separator
