"""Evaluate `[ … ]`, `test` and `[[ … ]]`. A result is true, false, or None if it is not known."""

import operator
import re
from collections.abc import Callable, Sequence

from yrnode.importer.model import partial_values
from yrnode.importer.model.partial_values import OWN_ADDRESS, is_known
from yrnode.importer.shell import patterns
from yrnode.importer.shell.arithmetic import NotComputableError
from yrnode.importer.shell.context import RunContext
from yrnode.importer.shell.expansion import ShellExpander
from yrnode.importer.shell.state import EXPECTED, SEARCH_PATHS, ExitStatus
from yrnode.importer.shell.syntax import TextPart, Word, get_bare_text

_NUMERIC: dict[str, Callable[[int, int], bool]] = {
    f"-{name}": getattr(operator, name) for name in ("eq", "ne", "lt", "le", "gt", "ge")
}
_BINARY = (*_NUMERIC, "=", "==", "!=", "=~", "<", ">", "-nt", "-ot", "-ef")
_UNARY = re.compile("-[a-zA-Z]")
_INTEGER = re.compile(r"\s*[-+]?[0-9]{1,18}\s*")


class _InvalidTestError(Exception):
    """A test for which bash prints an error, and which then fails."""


def run_test(context: RunContext, expander: ShellExpander, arguments: Sequence[str]) -> ExitStatus:
    """Run `[` or `test`."""
    return _Test(context, expander, [(TextPart(text),) for text in arguments], in_brackets=False).run()


def run_bracket_test(context: RunContext, expander: ShellExpander, words: Sequence[Word]) -> ExitStatus:
    return _Test(context, expander, words, in_brackets=True).run()


class _Test:
    def __init__(
        self, context: RunContext, expander: ShellExpander, words: Sequence[Word], in_brackets: bool
    ) -> None:
        self._context = context
        self._expander = expander
        self._words = list(reversed(words))
        self._in_brackets = in_brackets
        self._unset: list[str] = []
        """Variables that are tested for a value, and that no script sets."""

    def run(self) -> ExitStatus:
        is_known_text = all(is_known(get_bare_text(word)) for word in self._words)
        try:
            result = self._parse_list(is_or=True, depth=0) if self._words else False
            if self._words:
                raise _InvalidTestError
        except _InvalidTestError:
            if is_known_text and not self._in_brackets:
                return self._context.compute_status(2)
            result = None
        if result is None:
            return self._context.guess_status()
        status = self._context.compute_status(int(not result))
        if self._unset and not status.doubts:
            return self._context.guess_status(EXPECTED, status.code)._replace(unset_variable=self._unset[0])
        return status

    def _peek(self, offset: int = 0) -> str:
        return get_bare_text(self._words[-1 - offset]) if offset < len(self._words) else ""

    def _parse_list(self, is_or: bool, depth: int) -> bool | None:
        sign = ("||" if is_or else "&&") if self._in_brackets else ("-o" if is_or else "-a")
        results: list[bool | None] = []
        while not results or (self._peek() == sign and self._words.pop()):
            results.append(self._parse_list(False, depth) if is_or else self._parse_operand(depth + 1))
        return is_or if is_or in results else None if None in results else not is_or

    def _parse_operand(self, depth: int) -> bool | None:
        self._context.budget.check_depth(depth)
        words = self._words
        if not words:
            raise _InvalidTestError
        if len(words) > 2 and self._peek(1) in _BINARY:
            return self._compare(words.pop(), get_bare_text(words.pop()), words.pop())
        first = self._peek() if len(words) > 1 else ""
        word = words.pop()
        if first == "!":
            result = self._parse_operand(depth + 1)
            return None if result is None else not result
        if first == "(":
            result = self._parse_list(is_or=True, depth=depth)
            if self._peek() != ")":
                raise _InvalidTestError
            words.pop()
            return result
        if _UNARY.fullmatch(first):
            return self._test_one(first, self._expander.expand_text(words.pop()))
        return self._test_one("-n", self._expander.expand_text(word))

    def _test_one(self, test: str, text: str) -> bool | None:
        if test == "-v":
            text = (
                "x"
                if self._expander.variables.read(text) is not None
                else self._expander.variables.describe_unset(text)
            )
        if test in ("-n", "-z", "-v"):
            is_empty = self._is_empty(text)
            return None if is_empty is None else is_empty == (test == "-z")
        state = self._context.state
        is_given = self._context.scripts.find(text, self._context.source.file, state.directory, state.address)
        return True if is_given and test in ("-e", "-f", "-r", "-s", "-x") else None

    def _is_empty(self, text: str) -> bool | None:
        if not partial_values.is_unknown_part(text) or text == OWN_ADDRESS:
            return not text
        names = partial_values.list_unknown_variables(text)
        if not (names or partial_values.has_parameters(text)) or set(names) & {*SEARCH_PATHS, "HOME"}:
            return None
        self._unset += names or [""]
        for name in names:
            self._expander.variables.assume_unset(name)
        return True

    def _compare(self, left_word: Word, sign: str, right_word: Word) -> bool | None:
        expander = self._expander
        budget = self._context.budget
        left = expander.expand_text(left_word)
        is_pattern = self._in_brackets and sign in ("=", "==", "!=")
        quote = re.escape if sign == "=~" else patterns.quote_pattern if is_pattern else str
        right = expander.expand_text(right_word, quote)
        if sign in ("=", "==", "!=") and not right:
            return self._test_one("-n" if sign == "!=" else "-z", left)
        if not (is_known(left) and is_known(right)) or sign in ("-nt", "-ot", "-ef"):
            return None
        if sign in _NUMERIC:
            return self._compare_numbers(left, sign, right)
        if sign == "=~":
            regex = patterns.compile_regex(right, left, budget)
            if regex is None:
                return None
            found = regex.search(left)
            self._context.used.add("BASH_REMATCH")
            expander.variables.write("BASH_REMATCH", dict(enumerate((found[0], *found.groups("")) if found else ())))
            return bool(found)
        if sign in ("<", ">"):
            return left < right if sign == "<" else left > right
        return (patterns.match_pattern(left, right, budget) if is_pattern else left == right) != (sign == "!=")

    def _compare_numbers(self, left: str, sign: str, right: str) -> bool | None:
        if not self._in_brackets:
            if not (_INTEGER.fullmatch(left) and _INTEGER.fullmatch(right)):
                raise _InvalidTestError
            return _NUMERIC[sign](int(left), int(right))
        try:
            return _NUMERIC[sign](self._expander.variables.compute(left), self._expander.variables.compute(right))
        except NotComputableError:
            return None
