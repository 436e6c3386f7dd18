"""Evaluate the text of `$((…))` as bash does, with 64-bit integers."""

import operator
import re
from collections.abc import Callable
from typing import Protocol

from yrnode.importer.shell.limits import StepBudget

_TOKEN = re.compile(r"\w+(?:#\w+|\[[^][]*\])?|\+\+|--|\*\*|<<=?|>>=?|&&|\|\||[-+*/%&|^<>=!]=|\S", re.ASCII)
_VARIABLE = re.compile(r"([A-Za-z_]\w*)(?:\[(.*)\])?", re.ASCII | re.DOTALL)
_BITS = 64


class NotComputableError(Exception):
    """A value is not known, or bash would report an error."""


class NumberVariables(Protocol):
    def read_number_text(self, name: str, index: str | None, is_counter: bool) -> str: ...

    def write_number(self, name: str, index: str | None, value: int) -> None: ...


def _divide(left: int, right: int) -> int:
    if not right:
        raise NotComputableError
    return abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)


def _raise_to_power(base: int, exponent: int) -> int:
    if exponent < 0:
        raise NotComputableError
    return pow(base, exponent, 1 << _BITS)


_LEVELS: tuple[dict[str, Callable[[int, int], int]], ...] = (
    {"||": lambda a, b: bool(a or b)},
    {"&&": lambda a, b: bool(a and b)},
    {"|": operator.or_},
    {"^": operator.xor},
    {"&": operator.and_},
    {"==": operator.eq, "!=": operator.ne},
    {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge},
    {"<<": lambda a, b: a << b % _BITS, ">>": lambda a, b: a >> b % _BITS},
    {"+": operator.add, "-": operator.sub},
    {"*": operator.mul, "/": _divide, "%": lambda a, b: a - _divide(a, b) * b},
    {"**": _raise_to_power},
)
_BINARY = {sign: (level, apply) for level, table in enumerate(_LEVELS) for sign, apply in table.items()}
_UNARY: dict[str, Callable[[int], int]] = {
    **dict.fromkeys(("+", "++", "--"), operator.pos),
    **{"-": operator.neg, "!": operator.not_, "~": operator.invert},
}
_ASSIGNMENTS = ("=", "+=", "-=", "*=", "/=", "%=", "&=", "|=", "^=", "<<=", ">>=")


def evaluate_arithmetic(text: str, variables: NumberVariables, budget: StepBudget, depth: int = 0) -> int:
    if text.isascii() and text.isdecimal() and len(text) < 18 and text[0] != "0":
        return int(text)
    return _Evaluator(text, variables, budget, depth).evaluate()


def _wrap(number: int) -> int:
    limit = 1 << (_BITS - 1)
    return (number + limit) % (2 * limit) - limit


def _parse_number(token: str) -> int:
    base, _, digits = token.rpartition("#")
    try:
        if "_" not in token and token.isascii():
            return _wrap(int(digits, int(base) if base else 8 if re.fullmatch("0[0-9]+", token) else 0))
    except ValueError:
        pass
    raise NotComputableError


class _Evaluator:
    """A parser that evaluates as it reads.

    Where `live` is false, such as after `0 &&`, no variable is read or written.
    """

    def __init__(self, text: str, variables: NumberVariables, budget: StepBudget, depth: int) -> None:
        self._tokens = ["", "", *reversed(_TOKEN.findall(text.replace('"', "")))]
        self._variables = variables
        self._budget = budget
        self._depth = depth
        budget.spend(len(self._tokens) / 2)

    def evaluate(self) -> int:
        value = self._parse_list(live=True) if self._tokens[-1] else 0
        if self._tokens[-1]:
            raise NotComputableError
        return value

    def _accept(self, *tokens: str) -> str:
        return self._tokens.pop() if self._tokens[-1] in tokens else ""

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            raise NotComputableError

    def _parse_list(self, live: bool) -> int:
        value = self._parse_assignment(live)
        while self._accept(","):
            value = self._parse_assignment(live)
        return value

    def _parse_assignment(self, live: bool) -> int:
        if self._tokens[-2] in _ASSIGNMENTS and (variable := _VARIABLE.fullmatch(self._tokens[-1])):
            self._tokens.pop()
            sign = self._tokens.pop()[:-1]
            old = self._read(variable, live and bool(sign), is_counter=True)
            value = self._parse_assignment(live)
            return self._write(variable, _BINARY[sign][1](old, value) if sign and live else value, live)
        condition = self._parse_binary(0, live)
        if not self._accept("?"):
            return condition
        first = self._parse_list(live and bool(condition))
        self._expect(":")
        second = self._parse_assignment(live and not condition)
        return first if condition else second

    def _parse_binary(self, lowest: int, live: bool) -> int:
        left = self._parse_unary(live)
        while (sign := self._tokens[-1]) in _BINARY and _BINARY[sign][0] >= lowest:
            level, apply = _BINARY[self._tokens.pop()]
            is_decided = sign == ("||" if left else "&&")
            right = self._parse_binary(level + (sign != "**"), live and not is_decided)
            left = _wrap(apply(left, right)) if live else 0
        return left

    def _parse_unary(self, live: bool) -> int:
        self._depth += 1
        self._budget.check_depth(self._depth)
        value = self._parse_operand(live)
        self._depth -= 1
        return value

    def _parse_operand(self, live: bool) -> int:
        if not self._tokens[-1]:
            raise NotComputableError
        token = self._tokens.pop()
        if token in ("++", "--") and (variable := _VARIABLE.fullmatch(self._tokens[-1])):
            self._tokens.pop()
            return self._write(variable, self._read(variable, live, is_counter=True) + int(f"{token[0]}1"), live)
        if token in _UNARY:
            return _wrap(_UNARY[token](self._parse_unary(live)))
        if token == "(":  # noqa: S105  no password
            value = self._parse_list(live)
            self._expect(")")
            return value
        if not (variable := _VARIABLE.fullmatch(token)):
            return _parse_number(token)
        step = self._accept("++", "--")
        value = self._read(variable, live, is_counter=bool(step))
        if step:
            self._write(variable, value + int(f"{step[0]}1"), live)
        return value

    def _read(self, variable: re.Match[str], live: bool, is_counter: bool) -> int:
        if not live:
            return 0
        text = self._variables.read_number_text(variable[1], variable[2], is_counter)
        return evaluate_arithmetic(text, self._variables, self._budget, self._depth + 1)

    def _write(self, variable: re.Match[str], value: int, live: bool) -> int:
        if live:
            self._variables.write_number(variable[1], variable[2], _wrap(value))
        return _wrap(value)
