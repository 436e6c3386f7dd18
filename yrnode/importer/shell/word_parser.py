"""Parse the words of bash: quotes, variables, substitutions and assignments."""

import bisect
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from yrnode.importer.model.import_notes import ScriptLine
from yrnode.importer.model.partial_values import UNKNOWN_END, UNKNOWN_START
from yrnode.importer.shell import syntax
from yrnode.importer.shell.escapes import replace_escapes
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.syntax import TextPart, Word, WordPart
from yrnode.model.errors import UsageError


def _match_text(ends: str) -> re.Pattern[str]:
    """Match ordinary text up to one of these characters. An unknown part is ordinary, whatever it contains."""
    return re.compile(f"(?:{UNKNOWN_START}[^{UNKNOWN_START}{UNKNOWN_END}]*{UNKNOWN_END}|[^{ends}\\\\$`])+")


_BARE = _match_text(" \t\n|&;()<>'\"")
REGEX_TEXT = _match_text(" \t\n'\"")
_IN_QUOTES = _match_text('"')
_IN_DOCUMENT = _match_text("")
_OPERAND = _match_text("}'\"")
_OPERAND_IN_QUOTES = _match_text('}"')
_FIRST_OPERANDS = {"/": _match_text("}/'\""), ":": _match_text("}:'\"")}

NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_PARAMETER = re.compile(rf"{NAME}|[0-9@*#?$!-]")
_BRACED_PARAMETER = re.compile(rf"([#!](?=[\w@*]))?({NAME}|[0-9]+|[@*#?$!-])")
_OPERATOR = re.compile(r":?[-=+?]|##?|%%?|/[/#%]?|\^\^?|,,?|:")
_ASSIGNED = re.compile(rf"({NAME})?(?:\[((?:[^][\n]|\[[^][\n]*\])*)\])?(\+?)=")
_ANSI_STRING = re.compile(r"\$'((?:[^'\\]|\\.)*)'", re.DOTALL)
_BACKQUOTED = re.compile(r"`((?:[^`\\]|\\.)*)`", re.DOTALL)
_BLANKS = re.compile(r"(?:[ \t]+|\\\n|\\\Z)*")
_BLANK_AT_LINE_END = re.compile(r"\\[ \t]+(?:\n|\Z|#)")
_EXTENDED_PATTERN = re.compile(r"(?<=[@!?*+])\(")
_BRACKETS = {"(": re.compile(r"[()]"), "[": re.compile(r"[][]")}
_TILDE = re.compile(r"~[\w.+-]*(?![\w.+~'\"$\\-])")
_TILDE_IN_VALUE = re.compile(rf"(?<=:)({_TILDE.pattern})")
_TILDE_AFTER_NAME = re.compile(rf"{NAME}=(?=~)")
"""The start of an argument that looks like an assignment, in which bash also expands a tilde."""


class ScriptSyntaxError(UsageError):
    pass


class WordParser(ABC):
    def __init__(self, text: str, first_line: ScriptLine, budget: StepBudget, depth: int = 0) -> None:
        self.text = text
        self.at = 0
        self.depth = depth
        self.budget = budget
        self._first_line = first_line
        self._line_ends = [match.start() for match in re.finditer("\n", text)]

    @abstractmethod
    def parse_all(self) -> syntax.Statement: ...

    @abstractmethod
    def parse_substitution(self) -> syntax.Statement:
        """Parse the commands after `$(`, and the closing bracket."""

    @abstractmethod
    def skip_lines(self) -> None:
        """Skip blanks, comments and line ends."""

    def locate(self, at: int) -> ScriptLine:
        return ScriptLine(self._first_line.file, self._first_line.line + bisect.bisect_left(self._line_ends, at))

    def fail(self, at: int, problem: str) -> NoReturn:
        if _EXTENDED_PATTERN.match(self.text, self.at):
            at, problem = self.at, "patterns such as @(a|b) are not supported; write the alternatives out"
        raise ScriptSyntaxError(f"{self.locate(at)}: {problem}")

    def accept(self, text: str) -> bool:
        found = self.text.startswith(text, self.at)
        self.at += len(text) if found else 0
        return found

    def match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self.text, self.at):
            self.at = found.end()
        return found

    def skip_blanks(self) -> None:
        self.match(_BLANKS)

    @contextmanager
    def nest(self) -> Iterator[None]:
        self.depth += 1
        self.budget.source = self.locate(self.at)
        self.budget.check_depth(self.depth)
        yield
        self.depth -= 1

    def open_text(self, text: str, at: int) -> "WordParser":
        """Return a parser for a text that is written at this position."""
        self.budget.check_depth(self.depth + 1)
        self.budget.spend_chars(len(text))
        return type(self)(text, self.locate(at), self.budget, self.depth + 1)

    def parse_word(self, ordinary: re.Pattern[str] = _BARE) -> Word:
        """Parse up to the first character that is neither ordinary nor begins a quote or an expansion."""
        name = self.match(_TILDE_AFTER_NAME) if ordinary is _BARE else None
        tilde = self.match(_TILDE)
        parts: list[WordPart] = [TextPart(name[0])] if name else []
        parts += [_build_home(tilde[0])] if tilde else []
        while True:
            self.budget.spend()
            start = self.at
            char = self.text[start : start + 1]
            if found := self.match(ordinary):
                parts.append(TextPart(found[0]))
            elif char == "\\":
                if blank := _BLANK_AT_LINE_END.match(self.text, start):
                    extra = "a comment" if blank[0].endswith("#") else "a space"
                    self.fail(start, f"{extra} after the backslash ends the command on this line; remove it")
                escaped = self.text[start + 1 : start + 2]
                self.at += 1 + len(escaped)
                parts += [TextPart(escaped, quoted=True)] if escaped.strip("\n") else []
            elif char == "'":
                self.at = self.text.find("'", start + 1) + 1 or self.fail(start, "the quote ' is not closed")
                parts.append(TextPart(self.text[start + 1 : self.at - 1], quoted=True))
            elif found := self.match(_ANSI_STRING):
                parts.append(TextPart(replace_escapes(found[1]), quoted=True))
            elif self.accept('"') or self.accept('$"'):
                parts.append(syntax.QuotedPart(self._parse_quoted(_IN_QUOTES, '$`"\\')))
                if not self.accept('"'):
                    self.fail(start, 'the quote " is not closed')
            elif char in ("$", "`"):
                parts.append(self._parse_expansion(in_quotes=False))
            elif self.accept("<(") or self.accept(">("):
                body = self.parse_substitution()
                parts.append(syntax.CommandPart(self.text[start : self.at], body, is_file=True))
            else:
                return tuple(parts)

    def parse_document(self) -> Word:
        """Parse all the text as that of a here-document, in which quotes are ordinary."""
        return (syntax.QuotedPart(self._parse_quoted(_IN_DOCUMENT, "$`\\")),)

    def parse_expression(self, text: str, at: int) -> Word:
        return self.open_text(text, at).parse_document()

    def find_closing(self, opening: str, start: int) -> int:
        """Return the position of the bracket that closes the one at `start`."""
        level = 0
        for found in _BRACKETS[opening].finditer(self.text, start):
            self.budget.spend(0.1)
            level += 1 if found[0] == opening else -1
            if not level:
                return found.start()
        self.fail(start, f"the bracket {opening} is not closed")

    def read_arithmetic(self) -> str | None:
        """Read `((text))`. Return None if something else follows, such as `((a); b)`."""
        if not self.text.startswith("((", self.at):
            return None
        start = self.at + 2
        end = self.find_closing("(", start - 1)
        if not self.text.startswith("))", end):
            return None
        self.at = end + 2
        return self.text[start:end]

    def parse_assignment(self, is_element: bool = False) -> syntax.ShellAssignment | None:
        start = self.at
        found = _ASSIGNED.match(self.text, start)
        if not found or bool(found[1]) == is_element or (is_element and found[2] is None):
            return None
        self.at = found.end()
        index = None if found[2] is None else self._parse_index(found[2], start)
        assignment = syntax.ShellAssignment(found[1] or "", index, appends=bool(found[3]))
        if is_element or not self.accept("("):
            assignment.value = tuple(new for part in self.parse_word() for new in _split_at_tildes(part))
            return assignment
        assignment.elements = []
        self.skip_lines()
        while not self.accept(")"):
            element = self.parse_assignment(is_element=True) or self.parse_word()
            assignment.elements.append(element or self.fail(start, "the bracket ( of the array is not closed"))
            self.skip_lines()
        return assignment

    def _parse_index(self, text: str, at: int) -> Word:
        return self.open_text(text, at).parse_word(_OPERAND)

    def _parse_quoted(self, ordinary: re.Pattern[str], escaped: str) -> Word:
        parts: list[WordPart] = []
        while True:
            self.budget.spend(0.5)
            char = self.text[self.at : self.at + 1]
            if found := self.match(ordinary):
                parts.append(TextPart(found[0], quoted=True))
            elif char == "\\":
                following = self.text[self.at + 1 : self.at + 2]
                self.at += 1 + len(following)
                if following != "\n":
                    parts.append(TextPart(following if following in escaped else char + following, quoted=True))
            elif char in ("$", "`"):
                parts.append(self._parse_expansion(in_quotes=True))
            else:
                return tuple(parts)

    def _parse_expansion(self, in_quotes: bool) -> WordPart:
        start = self.at
        if not self.accept("$"):
            found = self.match(_BACKQUOTED) or self.fail(start, "the quote ` is not closed")
            commands = re.sub(r'\\([$`\\"])' if in_quotes else r"\\([$`\\])", r"\1", found[1])
            return syntax.CommandPart(found[0], self.open_text(commands, start).parse_all())
        expression = self.read_arithmetic()
        if expression is None and self.text.startswith("[", self.at):
            self.at = self.find_closing("[", self.at) + 1
            expression = self.text[start + 2 : self.at - 1]
        if expression is not None:
            return syntax.ArithmeticPart(self.text[start : self.at], self.parse_expression(expression, start))
        if self.accept("("):
            body = self.parse_substitution()
            return syntax.CommandPart(self.text[start : self.at], body)
        if self.accept("{"):
            with self.nest():
                part = self._parse_braced(in_quotes)
            if not self.accept("}"):
                self.fail(start, "the bracket of ${ is not closed")
            part.text = self.text[start : self.at]
            return part
        name = self.match(_PARAMETER)
        return syntax.ParameterPart(f"${name[0]}", name[0]) if name else TextPart("$", quoted=in_quotes)

    def _parse_braced(self, in_quotes: bool) -> syntax.ParameterPart:
        found = self.match(_BRACED_PARAMETER)
        part = syntax.ParameterPart("", found[2], found[1] or "") if found else syntax.ParameterPart("", "")
        if self.text.startswith("[", self.at):
            start = self.at
            self.at = self.find_closing("[", start) + 1
            part.index = self._parse_index(self.text[start + 1 : self.at - 1], start)
        operator = self.match(_OPERATOR)
        part.operator = operator[0] if operator else ""
        if not operator:
            part.name = "" if self.parse_word(_OPERAND) else part.name
        elif part.operator[-1] in "-=+?":
            part.operand = self._parse_default() if in_quotes else self.parse_word(_OPERAND)
        else:
            part.operand = self.parse_word(_FIRST_OPERANDS.get(part.operator[0], _OPERAND))
            part.second = self.parse_word(_OPERAND) if self.accept(part.operator[0]) else None
        return part

    def _parse_default(self) -> Word:
        """Parse the operand of `"${X:-operand}"`, in which single quotes are ordinary."""
        parts = list(self._parse_quoted(_OPERAND_IN_QUOTES, '$`"\\}'))
        while self.accept('"'):
            parts += self._parse_quoted(_IN_QUOTES, '$`"\\')
            self.accept('"')
            parts += self._parse_quoted(_OPERAND_IN_QUOTES, '$`"\\}')
        return tuple(parts)


def _split_at_tildes(part: WordPart) -> Iterator[WordPart]:
    """Split text at each `~/` that is the home directory. In an assignment, it is so after each colon too."""
    if not isinstance(part, TextPart) or part.quoted:
        yield part
        return
    for at, text in enumerate(_TILDE_IN_VALUE.split(part.text)):
        yield _build_home(text) if at % 2 else TextPart(text)


def _build_home(tilde: str) -> WordPart:
    """Build the part for a tilde: `~` is `$HOME`, and `~user`, `~+` and `~-` are not known."""
    return syntax.QuotedPart((syntax.ParameterPart(tilde, "HOME" if tilde == "~" else ""),))
