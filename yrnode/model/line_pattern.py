"""Replace the matches of a slow regular expression in a long text, by searching only the lines that may have one."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

_CASE_VARIANTS = {"\u0130": "i", "\u0131": "i", "\u017f": "s", "\u212a": "k"}
"""The further characters that match an ASCII letter with `re.IGNORECASE`."""


class LinePattern:
    """A pattern whose matches are not empty, and begin in lines that a faster search can find."""

    def __init__(self, pattern: re.Pattern[str]) -> None:
        # The line break ends a search. An end position would also cut a match that continues in the next line.
        self._pattern = re.compile(rf"{pattern.pattern}|(?P<line_end>\n)", pattern.flags)

    def replace_matches(self, replace: Callable[[re.Match[str]], str], text: str, hints: Iterable[int]) -> str:
        """Like `re.sub`. `hints` must have a position in each line in which a match begins."""
        parts: list[str] = []
        copied_to = 0
        for match in self._find_matches(text, hints):
            parts += text[copied_to : match.start()], replace(match)
            copied_to = match.end()
        return "".join([*parts, text[copied_to:]])

    def _find_matches(self, text: str, hints: Iterable[int]) -> Iterator[re.Match[str]]:
        searched_to = 0
        for hint in sorted(hints):
            if hint < searched_to:
                continue
            start = max(searched_to, text.rfind("\n", searched_to, hint) + 1)
            searched_to = len(text)
            for match in self._pattern.finditer(text, start):
                if match["line_end"]:
                    searched_to = match.end()
                    break
                yield match


def find_words(text: str, words: Iterable[str]) -> Iterator[int]:
    """Like `find_texts`, but ignore the case of the text. The words are in lowercase ASCII."""
    if not text.isascii():
        for variant, letter in _CASE_VARIANTS.items():
            text = text.replace(variant, letter)
        text = text.encode("ascii", "replace").decode()
    return find_texts(text.lower(), words)


def find_texts(text: str, needles: Iterable[str]) -> Iterator[int]:
    """Yield the first position of each needle in each line."""
    for needle in needles:
        position = text.find(needle)
        while position >= 0:
            yield position
            line_end = text.find("\n", position)
            position = text.find(needle, line_end + 1) if line_end >= 0 else -1
