"""Repair what copying from a web page does to a `vllm serve` command, so that the text is a valid shell script."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from yrnode.config.characters import INVISIBLE, describe_character
from yrnode.config.decoding import clean_text, replace_spaces
from yrnode.config.vllm_switches import is_switch
from yrnode.extras.importer.model.partial_values import PLACEHOLDER, mark_unknown
from yrnode.extras.importer.model.started_process import locate_serve_command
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
_PATTERN = re.compile(r"[*?]|\[[^][]*\]|\{[^{}]*\}|\([^()]+\)")


def repair_words(words: Sequence[str]) -> tuple[str, ...]:
    """Remove the spaces that joined lines and an indentation with no-break spaces leave in a shell's words."""
    repaired = []
    for word in words:
        stripped = replace_spaces(word).strip(" ")
        if stripped.startswith("-"):
            repaired.append(word.strip())
        elif stripped or not word:
            repaired.append(word.strip("\N{NO-BREAK SPACE}"))
    return tuple(repaired)


def repair_script(text: str) -> str:
    """Join the lines of the command, and mark placeholders. Raises UsageError."""
    pieces = _GAP_AND_WORD.findall(clean_text(text))
    words = tuple(word for _, word, _ in pieces)
    start = locate_serve_command(words)
    script = []
    for at, (gap, word, _) in enumerate(pieces):
        unquoted = _QUOTED.sub("", word)
        if found := _MISLEADING.search(unquoted):
            raise UsageError(f"the text after -- has {describe_character(found[0])}")
        is_argument = start is not None and at > start
        follows_launcher = at == start and words[at - 1] in LAUNCHERS
        if follows_launcher or (is_argument and _continues_command(words[at - 1], word)):
            script.append(" " + "\\\n" * gap.count("\n"))
        elif "\\" in gap:
            script.append(" " + re.sub(r"\\[ \t]+", " ", gap))
        else:
            script.append(gap)
        if is_argument and _PATTERN.search(unquoted) and not _SHELL_SYNTAX.search(unquoted) and "$" not in word:
            # It is JSON or a name, and not a pattern of files.
            script.append(shlex.join(shlex.split(word)))
        else:
            script.append(_QUOTED_OR_PLACEHOLDER.sub(_repair_part, word))
    return "".join(script)


def _continues_command(previous: str, word: str) -> bool:
    """Whether a word belongs to the command even on a new line. Guides lack backslashes, or have comments there."""
    needs_value = re.fullmatch(r"--[\w.-]+", previous) and not is_switch(previous[2:].replace("_", "-"))
    return bool(needs_value or previous in ("vllm", "serve") or _ARGUMENT_START.match(word))


def _repair_part(found: re.Match[str]) -> str:
    """For bash, a placeholder would be two redirections, and a backslash in single quotes a part of the JSON."""
    if found[1]:
        return mark_unknown(PLACEHOLDER, found[1].replace(" ", "_"))
    return found[0].replace("\\\n", " ") if found[0].startswith("'") else found[0]
