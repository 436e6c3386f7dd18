"""Find characters that cannot be seen or look like others. They come from Windows, web pages and input methods."""

import re
import unicodedata

from yrnode.model.errors import UsageError

MAX_REPORTED_LINES = 10
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
INVISIBLE = re.compile(r"[\r\xa0\xad\u2000-\u200f\u2028-\u202f\u205f-\u2069\u3000\ufeff]")
# Without the full-width vertical line, which the special tokens of some models contain.
_LOOK_ALIKE = re.compile(r"[\u2010-\u2015\u2018-\u201f\u2212\u3001\u3002\u3010\u3011\uff01-\uff5b\uff5d\uff5e]")
_CHINESE = re.compile(r"[\u4e00-\u9fff]")
_ROUND_BRACKETS = "\uff08\uff09"
QUOTED = re.compile(r""""[^"]*"|'[^']*'""")
_PATH = re.compile(r"\.{0,2}/")
_QUOTED_OR_COMMENT = re.compile(r"""("[^"]*"|'[^']*')|(?<![^ \t])#.*""")


def find_misleading_character(text: str) -> re.Match[str] | None:
    """Find an invisible or look-alike character. After Chinese text, look-alikes are ordinary punctuation."""
    before_chinese = _CHINESE.split(text, maxsplit=1)[0]
    return INVISIBLE.search(text) or _LOOK_ALIKE.search(before_chinese)


def find_punctuation(word: str) -> re.Match[str] | None:
    """Find a look-alike that may be meant to separate or to quote. Names often contain brackets."""
    return next((found for found in _LOOK_ALIKE.finditer(word) if found[0] not in _ROUND_BRACKETS), None)


def _hide_names(code: str) -> str:
    """Replace the look-alikes that are part of a name by a letter."""

    def hide_quoted(quoted: re.Match[str]) -> str:
        text = quoted[0]
        is_path = _PATH.match(text, 1)

        def hide(found: re.Match[str]) -> str:
            # Before a slash, it may be meant to separate two paths.
            is_name = found[0] in _ROUND_BRACKETS or (is_path and text[found.end()] != "/")
            return "x" if is_name or _CHINESE.match(text, found.end()) else found[0]

        return _LOOK_ALIKE.sub(hide, text)

    return re.sub(f"\uff08(?={_CHINESE.pattern})", "x", QUOTED.sub(hide_quoted, code))


def describe_character(char: str) -> str:
    """Return the name and what to do: "FULLWIDTH COLON (U+FF1A); write the ASCII character that it looks like"."""
    if char == "\r":
        return "CARRIAGE RETURN (U+000D); remove it, and save files with Unix line ends (dos2unix)"
    category = unicodedata.category(char)
    advice = "remove it" if category in ("Cc", "Cf") else "use the ASCII character that it looks like"
    name = unicodedata.name(char, "control character")
    return f"{name} (U+{ord(char):04X}); {'write an ordinary space' if category == 'Zs' else advice}"


def reject_misleading_characters(text: str, file: str, *, only_invisible: bool = False) -> None:
    """Raise UsageError for the lines of a YAML file or shell script that have one outside of a comment."""
    problems = []
    for number, line in enumerate(text.split("\n"), 1):
        code = _QUOTED_OR_COMMENT.sub(r"\1", line)
        if found := INVISIBLE.search(code) if only_invisible else find_misleading_character(_hide_names(code)):
            problems.append(f"{file}:{number}: column {found.start() + 1} has {describe_character(found[0])}")
            # A file with Windows line ends has them in every line.
            if found[0] == "\r" or len(problems) == MAX_REPORTED_LINES:
                break
    if problems:
        raise UsageError(*problems)
