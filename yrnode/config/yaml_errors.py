"""Explain an error of the YAML parser, which often stops a line after the cause."""

import re
from typing import Any

from yrnode.config.characters import QUOTED
from yrnode.config.limits import MAX_DEPTH, MAX_VALUES

GLUED_KEY = re.compile(r"[A-Za-z_-][\w.-]*(?::(?!//)\S|=)")
"""The beginning of `port:8000` or `PORT=8000`, which YAML reads as one word."""
_GLUED_KEY_IN_LINE = re.compile(rf"(?:^ *(?:- +|export +)?|[{{,] *){GLUED_KEY.pattern}")
_REDACTED_WITHOUT_QUOTES = re.compile(r"(?:([\w.-]+: ) *)?\*{3}(?![\w*])")
RESTORE_ADVICE = "it has *** in place of a redacted secret; write the real secret there"
TOO_DEEP = f"the values are nested in more than {MAX_DEPTH} levels; reduce the nesting"
TOO_MANY_VALUES = f"the file has more than {MAX_VALUES:,} values, counting each use of an alias; use fewer"


class LimitExceeded(Exception):
    """The YAML text exceeds a limit. The arguments are the line and the problem."""


def describe_glued_key(found: str) -> str:
    """Return the advice for a match of GLUED_KEY."""
    return "write a colon and a space instead of =" if found.endswith("=") else "write a space after the colon"


def explain_yaml_error(error: Any, text: str) -> tuple[int, str]:
    """Return the line of the cause, and the cause with advice. `error`: a MarkedYAMLError."""
    mark = error.problem_mark or error.context_mark
    line = mark.line + 1 if mark else 1
    # The parser also counts a carriage return alone as the end of a line.
    rows = [*re.split(r"\r\n?|\n", text), ""]
    problem = str(error.problem)
    context = error.context or ""
    opened = error.context_mark.line + 1 if error.context_mark else line
    if "scanning a quoted scalar" in context:
        return line, f"a quote opened on line {opened} is not closed; close it"
    if "double-quoted scalar" in context:
        return line, "a backslash in double quotes begins an escape; use two, or use single quotes"
    if re.match(r" *\t", rows[line - 1]) and "flow" not in context:
        return line, "a tab indents this line; use spaces"
    if rows[line - 1].startswith("```"):
        return line, "this line is the fence of a code block in Markdown; remove it"
    if "single document" in context:
        return line, "a second document begins here; keep one document in the file"
    if "undefined alias '**'" in problem and (found := _REDACTED_WITHOUT_QUOTES.search(rows[line - 1])):
        return line, f"{found[1] or ''}{RESTORE_ADVICE}"
    if "undefined alias" in problem:
        # The name is left out, because it may be a secret without quotes.
        return line, "an alias is not defined; define it with & above this line, or quote a text that begins with *"
    for number in _list_suspect_lines(rows, line, opened, problem, context):
        if found := _GLUED_KEY_IN_LINE.search(QUOTED.sub("x", rows[number - 1]).partition(" #")[0]):
            return number, f"a key and its value are one word; {describe_glued_key(found[0])}"
    if "simple key" in context:
        return opened, "this line has no key; write a name, a colon and a space before the value"
    if "flow" in context:
        return line, f"{problem}; add the comma, or close the bracket opened on line {opened}"
    if "mapping values are not allowed" in problem:
        advice = "put the value in quotes or fix the indentation"
        return line, f"a second ': ' on this line, or wrong indentation; {advice}"
    return line, f"{problem}; check the indentation and the quotes of this line"


def _list_suspect_lines(rows: list[str], line: int, opened: int, problem: str, context: str) -> list[int]:
    if "simple key" in context:
        return [opened]
    if "flow" in context:
        return [line]
    if "mapping values are not allowed" not in problem and "block" not in context:
        return []
    # Lines without `: ` are read as one text, which ends at the next key or comment.
    suspects: list[int] = []
    for number in range(line - 1, 0, -1):
        code = rows[number - 1].partition("#")[0]
        if re.search(r":( |$)", code):
            return [*(suspects[::-1] or [number] * code.rstrip().endswith(",")), line]
        suspects.append(number)
    return [*suspects[::-1], line]
