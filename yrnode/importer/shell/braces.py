"""Expand braces: `a{b,c}` has the words `ab` and `ac`, and `{0..6..2}` has `0`, `2`, `4` and `6`."""

import re
from collections.abc import Iterator
from itertools import pairwise

from yrnode.importer.model.partial_values import is_known
from yrnode.importer.shell.limits import StepBudget
from yrnode.importer.shell.syntax import TextPart, Word, WordPart, get_bare_text

_RANGE = re.compile(r"(?:(-?[0-9]{1,18})\.\.(-?[0-9]{1,18})|([A-Za-z])\.\.([A-Za-z]))(?:\.\.-?([0-9]{1,18}))?")


def expand_braces(word: Word, budget: StepBudget) -> Iterator[Word]:
    if not any(isinstance(part, TextPart) and not part.quoted and "{" in part.text for part in word):
        yield word
        return
    pending = [tuple(piece for part in word for piece in _split_at_braces(part))]
    while pending:
        word = pending.pop()
        budget.spend(1 + len(word) / 4)
        found = _find_alternatives(word, budget)
        if found is None:
            yield word
            continue
        start, end, alternatives = found
        budget.spend(len(alternatives) * len(word) / 10)
        pending += [(*word[:start], *middle, *word[end + 1 :]) for middle in reversed(alternatives)]


def _split_at_braces(part: WordPart) -> list[WordPart]:
    text = get_bare_text((part,))
    return [TextPart(piece) for piece in re.split("([{,}])", text) if piece] if text and is_known(text) else [part]


def _find_alternatives(word: Word, budget: StepBudget) -> tuple[int, int, list[Word]] | None:
    """Find the leftmost braces that expand. Return their positions, and the words between them."""
    opened: list[list[int]] = []
    best: list[int] = []
    for at, part in enumerate(word):
        text = get_bare_text((part,))
        if text == "{":
            opened.append([at])
        elif text == "," and opened:
            opened[-1].append(at)
        elif text == "}" and opened:
            edges = [*opened.pop(), at]
            is_range = at == edges[0] + 2 and _RANGE.fullmatch(get_bare_text(word[at - 1 : at]))
            if (len(edges) > 2 or is_range) and (not best or edges[0] < best[0]):
                best = edges
    if not best:
        return None
    words = [word[start + 1 : end] for start, end in pairwise(best)]
    if len(words) == 1 and (found := _RANGE.fullmatch(get_bare_text(words[0]))):
        words = [(TextPart(text),) for text in _list_range(found, budget)]
    return best[0], best[-1], words


def _list_range(found: re.Match[str], budget: StepBudget) -> list[str]:
    first, last = (int(found[1]), int(found[2])) if found[1] else (ord(found[3]), ord(found[4]))
    step = int(found[5] or 1) or 1
    numbers = range(first, last + 1, step) if first <= last else range(first, last - 1, -step)
    budget.check_iterations(len(numbers))
    if not found[1]:
        return [chr(number) for number in numbers]
    is_padded = any(re.match("-?0[0-9]", end) for end in (found[1], found[2]))
    return [str(number).zfill(max(len(found[1]), len(found[2])) if is_padded else 0) for number in numbers]
