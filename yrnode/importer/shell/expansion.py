"""Expand words as bash does: with `A="x y"`, the text `$A "$A" ${B:-z}` has the words `x`, `y`, `x y` and `z`."""

import re
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from typing import TypeAlias

from yrnode.importer.model import partial_values
from yrnode.importer.model.partial_values import OWN_ADDRESS, is_known
from yrnode.importer.shell import patterns, syntax
from yrnode.importer.shell.arithmetic import NotComputableError
from yrnode.importer.shell.braces import expand_braces
from yrnode.importer.shell.context import UNKNOWN_OUTPUT, RunContext
from yrnode.importer.shell.host_commands import record_host_command
from yrnode.importer.shell.state import SEARCH_PATHS, SUCCESS, ExitStatus
from yrnode.importer.shell.syntax import ParameterPart, Word
from yrnode.importer.shell.variables import DEFAULT_SEPARATORS, VariableAccess
from yrnode.importer.shell.word_parser import NAME

_NO_OUTPUT = "the output of this command is not known; replace it with the value"
_NOT_COMPUTED = "its value cannot be computed from the scripts; replace it with the value"
_PATTERN = "bash replaces this pattern by the names of files; write them out, or quote it"
_MAY_BE_EMPTY = "read as not empty, but the value is not known; check the result"
_NO_ORDER = "the order of an associative array depends on the version of bash; check the result"
_SPECIAL = re.compile(r"[{*?[]")
_FILE_PATTERN = re.compile(r"[*?]|/[^/[]*\[|^[^]]*\][^/]*/")
"""A pattern of file names. Brackets without a slash are more likely a list, such as [1,2]."""
_ADDRESS_QUERY = re.compile(r"(\$\(|`)\s*(/\S*/)?(ifconfig|ip( -\w+)* (a|addr|address|r|route))\b.*\|", re.DOTALL)
_ADDRESS_NAME = re.compile(r"(?i)(^|_)(local|host|node|my|own|self|if|current|cur)_?(ip|addr|address)$|^(ip|host)$")


class _Kind(Enum):
    BARE = auto()
    QUOTED = auto()
    VALUE = auto()
    """The result of an expansion without quotes, which is split into words."""
    BOUNDARY = auto()
    """The boundary between two elements of an array."""


_Pieces: TypeAlias = Iterator[tuple[str, _Kind]]


class ShellExpander:
    def __init__(self, context: RunContext, run: Callable[[syntax.Statement], ExitStatus]) -> None:
        self._context = context
        self._run = run
        self.variables = VariableAccess(context)
        self.substitution_status = SUCCESS
        """The status of the last `$(…)`, which is also that of an assignment."""

    def expand_words(self, words: Iterable[Word]) -> list[str]:
        """Expand the words of a command, a loop or an array."""
        budget = self._context.budget
        fields = []
        for word in words:
            text = _get_constant(word)
            if text is not None and not _SPECIAL.search(text):
                budget.spend(0.5 + len(text) / 100)
                fields.append(text)
            else:
                fields += [field for variant in expand_braces(word, budget) for field in self._split(variant)]
        return fields

    def expand_text(self, word: Word, quote: Callable[[str], str] = str) -> str:
        """Expand a word that is not split, such as the value of an assignment. `quote` converts its quoted text."""
        if quote is str and (text := _get_constant(word)) is not None:
            self._context.budget.spend(0.2 + len(text) / 100)
            return text
        return "".join(quote(text) if kind is _Kind.QUOTED else text for text, kind in self._list_pieces(word))

    def expand_pattern(self, word: Word) -> str:
        return self.expand_text(word, patterns.quote_pattern)

    def read_separators(self) -> str:
        separators = self.variables.read_text("IFS")
        if separators and not is_known(separators):
            self._context.add_doubt("IFS", _NOT_COMPUTED)
            return DEFAULT_SEPARATORS
        return DEFAULT_SEPARATORS if separators is None else separators

    def run_substitution(self, part: syntax.CommandPart) -> str:
        """Return the whole output of the commands."""
        context = self._context
        source, text, doubts, target = context.source, context.text, context.doubts, self.variables.target
        state = context.copy_state()
        state.in_substitution = True
        status, output, added = context.capture(lambda: context.run_shell(state, lambda: self._run(part.body)))
        context.begin_command(source, text)
        self.variables.target = target
        self.substitution_status = status
        if UNKNOWN_OUTPUT not in output:
            context.doubts = doubts | added
            return output
        context.doubts = doubts
        if _ADDRESS_QUERY.match(part.text) and _ADDRESS_NAME.search(target):
            context.drop("read as the address of the node", part.text)
            return context.state.address or OWN_ADDRESS
        return context.mark_unknown(part.text, _NO_OUTPUT, record_host_command(context, part) if target else "")

    def _list_pieces(self, word: Word) -> list[tuple[str, _Kind]]:
        pieces = []
        length = 0
        for piece in self._expand_parts(word, quoted=False):
            pieces.append(piece)
            length += len(piece[0]) + 1
            self._context.budget.check_chars(length)
        self._context.budget.spend_chars(length)
        return pieces

    def _split(self, word: Word) -> list[str]:
        fields: list[str] = []
        current: list[str] | None = None
        has_pattern = False
        for text, kind in self._list_pieces(word):
            has_pattern |= kind is not _Kind.QUOTED and is_known(text) and bool(_FILE_PATTERN.search(text))
            is_split = kind is _Kind.VALUE
            # An unknown output may be any number of words, which moves those behind it.
            if is_split and len(word) == 1 and text in self._context.unknown_parts:
                self._context.doubts |= {self._context.unknown_parts[text]}
            tokens = split_fields(text, self.read_separators()) if is_split else [(text, kind is _Kind.BOUNDARY)]
            self._context.budget.spend(len(tokens) / 4)
            for token, is_separator in tokens:
                if not is_separator:
                    current = current or []
                    current.append(token)
                elif current is not None or token.strip(DEFAULT_SEPARATORS):
                    fields.append("".join(current or ()))
                    current = None
        fields += [] if current is None else ["".join(current)]
        if has_pattern and not all(field.startswith("-") or "://" in field for field in fields):
            self._context.add_doubt(" ".join(fields), _PATTERN)
        return fields

    def _expand_parts(self, word: Word, quoted: bool) -> _Pieces:
        kind = _Kind.QUOTED if quoted else _Kind.VALUE
        for part in word:
            match part:
                case syntax.TextPart():
                    yield part.text, _Kind.QUOTED if part.quoted else _Kind.BARE
                case syntax.QuotedPart():
                    yield from self._expand_parts(part.parts, quoted=True) if part.parts else [("", _Kind.QUOTED)]
                case ParameterPart():
                    try:
                        yield from self._expand_parameter(part, kind)
                    except NotComputableError:
                        yield self._context.mark_unknown(part.text, _NOT_COMPUTED), kind
                case syntax.CommandPart():
                    output = self.run_substitution(part).rstrip("\n")
                    yield self._context.mark_unknown(part.text, _NO_OUTPUT) if part.is_file else output, kind
                case syntax.ArithmeticPart():
                    try:
                        yield str(self._compute(part.expression)), kind
                    except NotComputableError:
                        yield self._context.mark_unknown(part.text, _NOT_COMPUTED), kind

    def _compute(self, expression: Word) -> int:
        text = self.expand_text(expression)
        # A counter starts at 0, also if it is written as `n=$(($n + 1))`.
        unset_counter = partial_values.mark_unknown(partial_values.VARIABLE, self.variables.target)
        return self.variables.compute(text.replace(unset_counter, "0"))

    def _expand_parameter(self, part: ParameterPart, kind: _Kind) -> _Pieces:
        variables = self.variables
        name = part.name
        if not name:
            raise NotComputableError
        index = None if part.index is None else self.expand_text(part.index)
        if part.prefix == "!" and index not in ("@", "*"):
            target = re.fullmatch(rf"({NAME}|[0-9]+)(?:\[(.*)\])?", self._read_one(name, index) or "")
            if not target:
                raise NotComputableError
            name, index = target.groups()
        joiner = name if name in ("@", "*") else index if index in ("@", "*") else ""
        if joiner:
            values = self._read_all(name, part)
        else:
            value = self._read_one(name, index)
            values = [] if value is None else [value]
        if part.operator[-1:] in ("-", "=", "+"):
            is_set = any(values) if part.operator[0] == ":" else bool(values)
            # A search path is extended with `${X:+:$X}` or `${X:-}`, and keeps what the node has in it.
            keeps_value = part.operator[-1] == "+" or not part.operand
            extends_path = keeps_value and name == variables.target and name.endswith("PATH")
            if (name in (*SEARCH_PATHS, "LD_PRELOAD") or extends_path) and self._context.state.get(name).inherited:
                is_set = keeps_value
            elif not values:
                variables.assume_unset(name)
            elif part.operator == ":+" and _may_be_several(values):
                self._context.add_doubt(part.text, _MAY_BE_EMPTY)
            if is_set == (part.operator[-1] == "+"):
                yield from self._expand_alternative(name, part, kind)
                return
            if part.operator[-1] == "+":
                yield from [] if joiner == "@" and not values else [("", kind)]
                return
        if not values and not joiner:
            values = [variables.describe_unset(name) if index is None or not variables.read(name) else ""]
        if part.prefix == "#":
            if not all(map(is_known, values)) and (not joiner or _may_be_several(values)):
                raise NotComputableError
            values, joiner = [str(len(values if joiner else values[0]))], ""
        elif part.operator and part.operator[-1] not in "-=?" and not (joiner and part.operator == ":"):
            values = self._apply_operator(part, values)
        if joiner == "*" and kind is _Kind.QUOTED:
            self._context.budget.spend_chars(sum(map(len, values)))
            values = [self.read_separators()[:1].join(values)]
        for at, text in enumerate(values):
            yield from [(" ", _Kind.BOUNDARY)] if at else []
            yield text, kind

    def _read_one(self, name: str, index: str | None) -> str | None:
        if index is None:
            return self.variables.read_text(name)
        elements = self.variables.read_elements(name)
        key = self.variables.find_key(name, index)
        if key not in elements and _may_be_several(elements.values()):
            raise NotComputableError
        return elements.get(key)

    def _read_all(self, name: str, part: ParameterPart) -> list[str]:
        """Read the elements or keys of an array, or the arguments."""
        variables = self.variables
        elements = variables.read_elements(name)
        self._context.budget.spend(len(elements) / 50)
        is_arguments = name in ("@", "*")
        if not elements and not is_arguments and not part.operator and (unset := variables.describe_unset(name)):
            return [unset]
        if variables.is_associative(name) and len(elements) > 1 and part.prefix != "#":
            self._context.add_doubt(part.text, _NO_ORDER)
        if part.prefix == "!":
            if _may_be_several(elements.values()):
                raise NotComputableError
            return [str(key) for key in elements]
        if part.operator != ":":
            return list(elements.values())
        start = self._compute(part.operand)
        start += variables.find_end(elements) if start < 0 else 0
        values = [value for key, value in elements.items() if isinstance(key, str) or 0 <= start <= key]
        values = [variables.read_text("0") or "", *values] if is_arguments and not start else values
        return values if part.second is None else values[: self._compute(part.second)]

    def _expand_alternative(self, name: str, part: ParameterPart, kind: _Kind) -> _Pieces:
        if part.operator[-1] == "=":
            value = self.expand_text(part.operand)
            self.variables.write(name, value)
            yield value, kind
            return
        yield "", kind
        for text, own_kind in self._expand_parts(part.operand, quoted=kind is _Kind.QUOTED):
            yield text, kind if own_kind is _Kind.BARE else own_kind

    def _apply_operator(self, part: ParameterPart, values: list[str]) -> list[str]:
        budget = self._context.budget
        operator = part.operator
        if operator == ":":
            (value,) = values
            start = self._compute(part.operand)
            if not is_known(value):
                raise NotComputableError
            value = value[start:] if start >= -len(value) else ""
            return [value if part.second is None else value[: self._compute(part.second)]]
        pattern = self.expand_pattern(part.operand)
        pieces = self._list_pieces(part.second or ())
        replacement = "".join(text for text, _ in pieces)
        # Since bash 5.2, it stands for the text that is replaced.
        if any("&" in text and kind is not _Kind.QUOTED for text, kind in pieces):
            raise NotComputableError
        # `${ADDRESSES%% *}` is known if the first word is.
        if (operator, pattern) == ("%%", " *"):
            values = [value.partition(" ")[0] for value in values]
            if all(is_known(value) or value == OWN_ADDRESS for value in values):
                return values
        if not all(map(is_known, (*values, pattern))) or (operator[0] in "^," and pattern):
            raise NotComputableError
        if operator[0] in "#%":
            return [patterns.remove_affix(value, operator, pattern, budget) for value in values]
        if operator[0] == "/":
            return [patterns.replace_pattern(value, operator, pattern, replacement, budget) for value in values]
        convert = str.upper if operator[0] == "^" else str.lower
        return [convert(value) if len(operator) == 2 else convert(value[:1]) + value[1:] for value in values]


def _get_constant(word: Word) -> str | None:
    """Return the text of a word that is a single text. Most words are, and need no expansion."""
    if len(word) != 1:
        return None
    part = word[0]
    if isinstance(part, syntax.QuotedPart):
        return _get_constant(part.parts)
    return part.text if isinstance(part, syntax.TextPart) else None


def _may_be_several(values: Iterable[str]) -> bool:
    """Whether an element is an unknown part, which may stand for any number of elements."""
    return any(value != OWN_ADDRESS and partial_values.is_unknown_part(value) for value in values)


def split_fields(text: str, separators: str) -> list[tuple[str, bool]]:
    """Split a text into fields and separators, each with whether it is a separator. Unknown parts stay whole."""
    if not separators:
        return [(text, False)] if text else []
    blanks = re.escape("".join(char for char in separators if char in DEFAULT_SEPARATORS)) or "\0"
    others = re.escape("".join(char for char in separators if char not in DEFAULT_SEPARATORS)) or "\0"
    field = f"(?:{partial_values.UNKNOWN_START}[^{partial_values.UNKNOWN_END}]*|[^{blanks}{others}])+"
    tokens = re.findall(f"({field})|([{blanks}]*[{others}][{blanks}]*|[{blanks}]+)", text)
    return [(found or separator, not found) for found, separator in tokens]
