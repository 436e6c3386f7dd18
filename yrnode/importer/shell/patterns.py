"""Patterns of `case`, `[[ … ]]` and `${X%pattern}`. The characters `*?[` that are quoted are written as `[*]`."""

import math
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from yrnode.importer.shell.limits import StepBudget

_CLASSES = {"digit": "0-9", "alpha": "A-Za-z", "alnum": "A-Za-z0-9", "upper": "A-Z", "lower": "a-z"}
_CLASSES |= {"space": " \t\n\r", "blank": " \t"}
_MAX_REGEX_CHARS = 200
_MAX_ATTEMPTS = 20_000_000


def quote_pattern(text: str) -> str:
    return re.sub(r"[*?[]", r"[\g<0>]", text)


def replace_classes(pattern: str) -> str:
    """Write `[[:digit:]]` as `[0-9]`."""
    return re.sub(r"\[:(\w+):\]", lambda m: _CLASSES.get(m[1], m[0]), pattern)


def match_pattern(text: str, pattern: str, budget: StepBudget) -> bool:
    budget.spend(0.5 + (len(text) + 100) * len(pattern) / 2000)
    return fnmatchcase(text, replace_classes(pattern).replace("[^", "[!"))


def remove_affix(text: str, operator: str, pattern: str, budget: StepBudget) -> str:
    """Remove a matching prefix or suffix, as bash's `#`, `##`, `%` and `%%` do."""
    cuts: Iterable[int] = range(len(text) + 1) if operator in ("#", "%%") else range(len(text), -1, -1)
    for cut in cuts:
        affix, rest = (text[:cut], text[cut:]) if operator[0] == "#" else (text[cut:], text[:cut])
        if match_pattern(affix, pattern, budget):
            return rest
    return text


def replace_pattern(text: str, operator: str, pattern: str, replacement: str, budget: StepBudget) -> str:
    """Replace matches of the pattern, as bash's `/`, `//`, `/#` and `/%` do."""
    if operator in ("/#", "/%"):
        rest = remove_affix(text, operator[1] * 2, pattern, budget)
        if rest == text and not match_pattern("", pattern, budget):
            return text
        budget.spend_chars(len(replacement) + len(rest))
        return replacement + rest if operator == "/#" else rest + replacement
    budget.spend(len(replacement) / 100)
    if not text:
        return replacement if pattern and match_pattern("", pattern, budget) else ""
    longest = len(text) if "*" in pattern.replace("[*]", "") else len(pattern)
    pieces = []
    at = 0
    while at < len(text):
        ends = range(min(len(text), at + longest), at, -1)
        end = next((end for end in ends if match_pattern(text[at:end], pattern, budget)), None)
        pieces.append(text[at] if end is None else replacement)
        budget.spend(len(pieces[-1]) / 100)
        at = end or at + 1
        if end and operator == "/":
            break
    return "".join(pieces) + text[at:]


def compile_regex(regex: str, subject: str, budget: StepBudget) -> re.Pattern[str] | None:
    """Compile a regular expression. Return None if it is invalid, or if matching the subject could take long."""
    regex = replace_classes(regex)
    if len(regex) > _MAX_REGEX_CHARS or "[[" in regex or re.search(r"\)(?:[*+]|\{(?![1-7]\}))|\(\?", regex):
        return None
    copies = math.prod(map(int, re.findall(r"\)\{([1-7])", regex)))
    repetitions = min(copies * len(re.findall(r"[*+,]", regex)), _MAX_REGEX_CHARS)
    alternatives = min(copies * len(re.findall(r"[?|]", regex)), _MAX_REGEX_CHARS)
    attempts = math.comb(len(subject) + repetitions + 1, repetitions + 1) * 2**alternatives
    if attempts > _MAX_ATTEMPTS:
        return None
    budget.spend(5 + min(attempts / 100, 200))
    try:
        return re.compile(regex)
    except (re.error, OverflowError):
        return None
