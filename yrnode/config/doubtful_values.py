"""Find values that are valid, but probably not what was meant. They stay as they are written, and get a warning.

Each text gets `_check_text`, whatever its key: the types of the models determine the kinds. No message repeats a
value, which may be a secret.
"""

import re
from collections.abc import Iterator
from typing import Any

from yrnode.config.characters import describe_character, find_punctuation
from yrnode.config.fields import ValueKind
from yrnode.config.spellings import BOOLEAN_WORDS
from yrnode.config.value_kinds import list_values
from yrnode.config.vllm_arguments import normalize_name
from yrnode.config.vllm_switches import WITH_SEVERAL_VALUES
from yrnode.config.yaml import Document, KeyPath, KeyProblem
from yrnode.model.json_text import parse_json_or
from yrnode.model.secrets import is_secret_name

_LOADER_NAMES = r"(?:ORIGIN|LIB|PLATFORM)\b"
"""The dynamic loader replaces them itself."""
_SHELL_SYNTAX = r"\$\(|\$\{\w+[^\w}]"
_UNEXPANDED_IN_ENV = re.compile(rf"(?<![A-Za-z0-9\\$])\$(?!{_LOADER_NAMES})[A-Za-z_]|{_SHELL_SYNTAX}")
_UNEXPANDED = re.compile(rf"(?<![A-Za-z0-9\\$])\$(?!{_LOADER_NAMES})[A-Z_]|\$\{{\w+\}}|{_SHELL_SYNTAX}")
_REST_OF_COMMAND = re.compile(r" \\$| --[a-z]")
_SHELL = re.compile(r"(?:.*/)?(?:(?:a|ba|da|k|z)?sh|su|runuser|flock)")
_SCRIPT_FLAG = re.compile(r"-[a-z]*c")
_SHELL_START = re.compile(r"(?:^|[ /])(?:a|ba|da|k|z)?sh(?: -\S+| pipefail)+$")
_SHELL_QUOTES = re.compile(r"""[\w.-]+=(["']).*\1""")
_TEMPLATE = re.compile(r"\{\{ *[A-Za-z_][^{}]*\}\}")
_FILE = re.compile(r"(?:\.{0,2}|~)/.*\.\w+|/(?:etc|home|opt|root|run|srv|var)/.*")
_SHELL_OPERATOR = re.compile(r"[12&]?>>?(?:&[12]|/.*)?|<|&&?|\|\|?|\\")
_FLAG_ALONE = re.compile(r"--?[A-Za-z][\w.-]*")


def find_doubtful_values(document: Document) -> Iterator[KeyProblem]:
    for path, text in document.unquoted.items():
        if found := find_punctuation(text):
            yield path, f"it contains {describe_character(found[0])}, or put the value in quotes"
    for kind, path, value in list_values(document.data):
        if kind is ValueKind.JSON:
            yield from _check_json(document, path, value)
        elif kind in (ValueKind.COMMAND, ValueKind.EXPANDED_COMMAND):
            yield from _check_command(document, kind, path, value)
        elif kind is ValueKind.ENV:
            for name, item in value.items():
                yield from _check_text(document, kind, (*path, name), item)
        elif kind in (ValueKind.ARGS, ValueKind.FLAGS):
            for name, item in value.items():
                yield from _check_flag(document, (*path, name), item)
        elif isinstance(value, str):
            yield from _check_text(document, kind, path, value)
            if "\n" in value:
                yield path, "it contains a line break; write it on one line"


def _check_text(document: Document, kind: ValueKind, path: KeyPath, text: Any) -> Iterator[KeyProblem]:
    if not isinstance(text, str):
        return
    if kind in (ValueKind.ENV, ValueKind.EXPANDED_COMMAND):
        if _UNEXPANDED_IN_ENV.search(text):
            yield path, "its $ is passed as it is; for the value of a variable, use ${NAME}"
    elif _UNEXPANDED.search(text):
        in_file = f"save the value in a file, and set its path in {path[-1]}_file"
        advice = in_file if kind is ValueKind.SECRET else "use the value itself"
        yield path, f"its $ is passed as it is, because only env replaces variables; {advice}"
    if (kind is ValueKind.SECRET or is_secret_name(str(path[-1]))) and _TEMPLATE.fullmatch(text):
        yield path, "its {{ }} is passed as it is; fill in the template first"
    if kind is ValueKind.SECRET and _FILE.fullmatch(text):
        yield path, f"this text itself is the secret; for the content of a file, set {path[-1]}_file"
    if path in document.unquoted and _REST_OF_COMMAND.search(text):
        yield path, "it looks like a part of a command line; write each flag by itself, or put it in quotes"


def _check_flag(document: Document, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    flag = normalize_name(str(path[-1]))
    is_word = isinstance(value, str) and document.unquoted.get(path, "").lower() in BOOLEAN_WORDS
    # The worker and etcd have no flags without a value, and a dotted key has got its boolean as text.
    if is_word and path[0] in ("groups", "router") and "." not in flag:
        yield path, "it is passed as text; use true or false for a flag without a value, or put it in quotes"
    words = {(*path, at): word for at, word in enumerate(value)} if isinstance(value, list) else {path: value}
    for place, word in words.items():
        if isinstance(word, dict | list):
            yield from _check_json(document, place, word)
        elif problems := list(_check_text(document, ValueKind.TEXT, place, word)):
            yield from problems
        elif path[0] == "groups" and isinstance(word, str) and is_broken_json(word):
            yield (
                place,
                "it begins with { and is not valid JSON; use a mapping such as {a: 1}, without quotes around it",
            )
        elif flag in WITH_SEVERAL_VALUES and (place in document.unquoted or place == path) and _has_several(word):
            yield place, 'it is passed as one value; for several, use a list such as [a, b]; for one, ["a b"]'
    # The values of a flag are often written without spaces, as in [1,2,4], but a list may go on with other flags.
    if isinstance(value, list):
        first_flag = next((at for at, word in enumerate(value) if re.match("--[a-z]", str(word))), len(value))
        yield from _check_words(document, path, value, first_flag)


def is_broken_json(text: str) -> bool:
    """Whether the text is meant as JSON, but is invalid. A chat template begins with `{{`, `{%` or `{#`."""
    return bool(re.match(r"\s*\{(?![{%#])", text)) and parse_json_or(text, None) is None


def _has_several(word: Any) -> bool:
    return isinstance(word, str) and not word.startswith(("{", "[")) and re.search(r"\S[\s,]+\S", word) is not None


def _check_command(document: Document, kind: ValueKind, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    words = value if isinstance(value, list) else [value]
    program = str(words[0])
    place = (*path, 0) if words is value else path
    is_quoted_path = place != path and place not in document.unquoted and program.startswith(("/", "."))
    if re.search(r"\s[-/]" if is_quoted_path else r"\s", program):
        advice = 'use a list of words such as [a, --b]; for a path with spaces, ["/a b"]'
        yield place, f"all of it is the name of one program; {advice}"
    elif kind is ValueKind.EXPANDED_COMMAND and program.startswith("${") and "/" in program:
        yield place, "it counts as relative to this file, whatever the variable's value; write / before it"
    else:
        yield from _check_text(document, kind, place, program)
    script = _find_script(words)
    for at in range(1, len(words)):
        if at != script:
            yield from _check_text(document, kind, (*path, at), words[at])
    if script and _loses_arguments([str(word) for word in words], script):
        yield (*path, script), "the shell does not pass the words after it on; write the whole command as this word"
    yield from _check_words(document, path, words, 1)


def _loses_arguments(words: list[str], script: int) -> bool:
    """Whether a shell's command line has words that its script does not get.

    The first word after the script may be meant as its name, `$0`.
    """
    rest = words[script + 1 :]
    if not rest or words[script].startswith("-") or re.search(r"\$\{?[0-9@*#]|getopts|\bfor ", words[script]):
        return False
    has_arguments = len(rest) > 1 or _FLAG_ALONE.match(rest[0]) is not None
    return has_arguments and _SHELL_START.search(" ".join(words[:script])) is not None


def _find_script(words: list[Any]) -> int | None:
    """Return the position of the word after `sh -c`, which has its own syntax."""
    start = next((at for at, word in enumerate(words) if _SHELL.fullmatch(str(word))), len(words))
    return next((at + 1 for at in range(start, len(words)) if _SCRIPT_FLAG.fullmatch(str(words[at]))), None)


def _check_words(document: Document, path: KeyPath, words: list[Any], start: int) -> Iterator[KeyProblem]:
    """Find the words from `start` on that a shell would have divided otherwise."""
    script = _find_script(words)
    for at in range(start, len(words)):
        place = (*path, at)
        word = str(words[at])
        before = str(words[at - 1]) if at else ""
        is_unquoted = place in document.unquoted
        is_value = _FLAG_ALONE.fullmatch(before) is not None
        is_glued = at > start and place in document.glued and (*path, at - 1) in document.unquoted
        if is_glued and is_unquoted and not is_value and not _FLAG_ALONE.match(word):
            # One warning for all parts, at the list.
            yield path, "a comma ends a word; put a word with commas in quotes, or write a space after the comma"
        elif at == script or not isinstance(words[at], str) or (is_unquoted and _REST_OF_COMMAND.search(word)):
            continue
        elif is_unquoted and _SHELL_QUOTES.fullmatch(word):
            yield place, "no shell removes its quotes, so they are passed; put them around the whole word"
        elif is_unquoted and word.startswith("~/"):
            yield place, "no shell replaces its ~; use the whole path, or put it in quotes"
        elif is_unquoted and re.search(r"\s", word):
            yield place, "it is passed as one word; write a comma between words, or put it in quotes"
        elif not is_value and re.match(rf"{_FLAG_ALONE.pattern}\s", word):
            yield place, "a flag and its value are passed as one word; write a comma or = between them"
        elif not is_value and _SHELL_OPERATOR.fullmatch(word):
            yield place, "no shell reads it, so it is passed as a word; remove it, or use [sh, -c, COMMAND]"


def _check_json(document: Document, path: KeyPath, value: Any) -> Iterator[KeyProblem]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _check_json(document, (*path, key), item)
    elif document.unquoted.get(path) == "None":
        yield path, 'None is passed as text; use null, or "None" for the text'
    else:
        yield from _check_text(document, ValueKind.JSON, path, value)
