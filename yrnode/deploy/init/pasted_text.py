"""Repair what copying from a web page does to a `vllm serve` command, so that the text is a valid shell script."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from yrnode.config.characters import INVISIBLE, describe_character
from yrnode.config.decoding import clean_text, replace_spaces
from yrnode.config.vllm_arguments import normalize_name
from yrnode.config.vllm_switches import is_switch
from yrnode.importer.model.partial_values import PLACEHOLDER, mark_unknown
from yrnode.importer.model.started_process import locate_serve_command
from yrnode.importer.shell.wrappers import ASSIGNMENT
from yrnode.model.errors import UsageError

LAUNCHERS = ("env", "exec", "nohup")
_QUOTED = re.compile(r"""\\[^\n]|'[^']*'|"(?:\\[\s\S]|[^"\\])*\"""")
_PLACEHOLDER = re.compile(r"(?<!<)<(\w[\w ./-]{0,80})(?<! )>")
_SUBSTITUTION = r"\$\(\(.{0,200}?\)\)|\$\([^()'\"]*\)"
_WORD_PART = rf"{_QUOTED.pattern}|{_PLACEHOLDER.pattern}|{_SUBSTITUTION}|[^ \t\n\\]"
_GAP_PART = r"\\?[ \t\n]|#.*|\\\Z"
_GAP_AND_WORD = re.compile(f"((?:{_GAP_PART})*)((?:{_WORD_PART})*)")
_QUOTED_OR_PLACEHOLDER = re.compile(f"{_QUOTED.pattern}|{_PLACEHOLDER.pattern}")
_MISLEADING = re.compile(rf"{INVISIBLE.pattern}|[\u2018-\u201f]")
_ARGUMENT_START = re.compile(r"""[-'"/0-9]""")
_SHELL_SYNTAX = re.compile(r"""[$`<>|&;'"]""")
_LITERAL = re.compile(r"""\\\S|'[^']*'|"(?:\\.|[^"\\$`])*\"""")
_NEEDS_SHELL = re.compile(rf"{_SHELL_SYNTAX.pattern}|[#\\]|(?<![^\s=:])~")
_CURLY_QUOTING = re.compile(r"[\u2018\u201c][^\u2018-\u201f]*[\s{[]")
"""A curly quote around several words or JSON, where it cannot be part of a name."""
_OTHER_COMMAND = re.compile(r"\n([a-z]+ +(?!--)\S|[A-Z_]+=)")
"""A line such as `curl URL` or `KEY=VALUE`. An indented or single word continues a list of values instead."""
_CODE_FENCE = re.compile(r"(?m)^[ \t]*```\w*[ \t]*$")
_CONTINUATION = "\\\n"
_WHOLE_FLAG = re.compile(r"--?[A-Za-z][\w.-]*(?<![._-])")
_FLAG_START = re.compile(r"--[A-Za-z]|-(tp|dp|pp)$")
_VARIABLE_START = re.compile(r"[A-Z_]+=")
_PATTERN = re.compile(r"[*?]|\[[^][]*\]|\{[^{}]*\}|\([^()]+\)")


def repair_words(words: Sequence[str]) -> tuple[str, ...]:
    """Remove the spaces that joined lines and an indentation with no-break spaces leave in a shell's words."""
    repaired = []
    # A script with Windows line ends passes the end of each line as a part of its last word.
    for word in (word.removesuffix("\r") for word in words if word != "\r"):
        stripped = replace_spaces(word).strip(" ")
        if stripped.startswith("-"):
            repaired.append(word.strip())
        elif stripped or not word:
            repaired.append(word.strip("\N{NO-BREAK SPACE}"))
    return tuple(repaired)


def split_plain_command(text: str) -> list[str] | None:
    """Return the words of a text that is a single command and needs no shell, else None. Lines need no backslash."""
    joined = "".join(gap + _QUOTED.sub(_join_quoted_lines, word) for gap, word in _split_words(text))
    cleaned = joined.replace(_CONTINUATION, " ")
    code = _LITERAL.sub("x", cleaned)
    if _NEEDS_SHELL.search(code) or _CURLY_QUOTING.search(code):
        return None
    words = shlex.split(cleaned)
    start = locate_serve_command(tuple(words)) or 0
    has_earlier_command = not all(word in LAUNCHERS or ASSIGNMENT.fullmatch(word) for word in words[:start])
    has_second_server = locate_serve_command(tuple(words[start + 1 :])) is not None
    arguments = re.split(r"\sserve\b", code, maxsplit=1)[-1]
    if has_earlier_command or has_second_server or _OTHER_COMMAND.search(arguments):
        return None
    return words


def describe_odd_characters(text: str) -> list[str]:
    """Return a note about an invisible character or a curly quote outside quotes.

    It may be part of a name, or damage from a web page.
    """
    found = _MISLEADING.search(_QUOTED.sub("", clean_text(text)))
    if not found:
        return []
    name, _, advice = describe_character(found[0]).partition("; ")
    return [f"a value after -- keeps its {name}; if that is not intended, {advice}"]


def repair_script(text: str) -> str:
    """Join the lines of the command, and mark placeholders. Raises UsageError."""
    pieces = _split_words(text)
    words = tuple(word for _, word in pieces)
    start = locate_serve_command(words)
    script = []
    for at, (gap, word) in enumerate(pieces):
        unquoted = _QUOTED.sub("", word)
        if found := _MISLEADING.search(unquoted):
            raise UsageError(f"the text after -- has {describe_character(found[0])}")
        is_argument = start is not None and at > start
        follows_launcher = at == start and words[at - 1] in LAUNCHERS
        # No command begins with a dash, whichever program the block starts.
        is_further_flag = start is None and at > 0 and _WHOLE_FLAG.match(word)
        if follows_launcher or is_further_flag or (is_argument and _continues_command(words[at - 1], word)):
            script.append(" " + "\\\n" * gap.count("\n"))
        elif "\\" in gap:
            script.append(" " + _repair_backslashes(gap))
        else:
            script.append(gap)
        if is_argument and _PATTERN.search(unquoted) and not _SHELL_SYNTAX.search(unquoted) and "$" not in word:
            # It is JSON or a name, and not a pattern of files.
            script.append(shlex.join(shlex.split(word)))
        else:
            script.append(_QUOTED_OR_PLACEHOLDER.sub(_repair_part, word))
    return "".join(script)


def _repair_backslashes(gap: str) -> str:
    """Continue a line that has spaces after its backslash, and remove a backslash inside a line."""
    continued = re.sub(r"\\[ \t]+\n", lambda _: _CONTINUATION, gap)
    return re.sub(r"\\[ \t]+", " ", continued)


def _split_words(text: str) -> list[tuple[str, str]]:
    """Return each word with the gap before it. As in bash, a backslash at the end of a line may be inside a word."""
    pieces: list[tuple[str, str]] = []
    joined_lines = ""
    for gap, word, _ in _GAP_AND_WORD.findall(_CODE_FENCE.sub("", clean_text(text))):
        if gap == _CONTINUATION and pieces and word and not _lacks_space(pieces[-1][1], word):
            pieces[-1] = (pieces[-1][0], pieces[-1][1] + word)
            # Later lines keep their numbers.
            joined_lines += gap
        else:
            pieces.append((joined_lines + gap, word))
            joined_lines = ""
    return pieces


def _lacks_space(before: str, after: str) -> bool:
    """Whether these are two words that have lost their indentation. Joined, they would be of no use to vLLM."""
    is_whole = before in (*LAUNCHERS, "vllm", "serve") or _WHOLE_FLAG.fullmatch(before)
    begins_variable = before[-1:].isalnum() and _VARIABLE_START.match(after)
    return bool(is_whole or after in (*LAUNCHERS, "vllm") or _FLAG_START.match(after) or begins_variable)


def _join_quoted_lines(found: re.Match[str]) -> str:
    return found[0].replace(_CONTINUATION, "") if found[0].startswith('"') else found[0]


def needs_value(word: str) -> bool:
    return bool(re.fullmatch(r"--[\w.-]+", word)) and not is_switch(normalize_name(word[2:]))


def _continues_command(previous: str, word: str) -> bool:
    """Whether a word belongs to the command even on a new line. Guides lack backslashes, or have comments there."""
    return bool(needs_value(previous) or previous in ("vllm", "serve") or _ARGUMENT_START.match(word))


def _repair_part(found: re.Match[str]) -> str:
    """Mark a placeholder, or join the lines inside single quotes.

    For bash, a placeholder would be two redirections, and a backslash in single quotes a part of the JSON.
    """
    if found[1]:
        return mark_unknown(PLACEHOLDER, found[1].replace(" ", "_"))
    return found[0].replace("\\\n", " ") if found[0].startswith("'") else found[0]
