"""Redacts secrets in any text, such as log lines: those after a telling name, those of a known form, and known
values.

Example: `--api-key abc password=x https://u:p@host` becomes `--api-key *** password=*** https://***@host`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote, quote_plus, unquote

from yrnode.model.line_pattern import LinePattern, find_texts, find_words
from yrnode.model.secrets import (
    AUTHORIZATION,
    FLAG_FORM,
    REDACTED,
    SECRET_NAMES,
    is_secret_name,
    is_value_of_secret,
    pair_with_flags,
    redact_probable_secrets,
    redact_text,
)
from yrnode.model.webhook_secrets import WEBHOOK_URL, find_notify_secrets

MIN_SECRET_LENGTH = 4
"""A shorter known value is redacted only after its name: it may be part of any word."""
_MIN_LENGTH_WITHIN_WORD = 8
"""A shorter known value is redacted only as a whole word."""
_HARMLESS = re.compile(r"true|false|none|null|\d{1,5}", re.IGNORECASE)

# Names of files with secrets are not secret themselves, and neither is the shell's variable PWD.
# The test for a letter only saves time: at most positions of a log, it spares the search for all names.
_NAME = (
    rf"(?=[a-z])(?<![a-z0-9])(?!(?<![\w-])(?-i:PWD)=){SECRET_NAMES}"
    r"(?:[-_.](?!(?:file|path|dir)\b)[\w.-]{0,255})?"
)
_HARMLESS_NAME = re.compile(r"[-_.](?:file|path|dir)$|key[-_.]prefix$", re.IGNORECASE)
_SERVICE_SECRET_NAME = re.compile(r"(?i:passw(?:or)?d)$|(?:^|_)(?:AUTH|PASS|PW)$")
"""Further names, such as PGPASSWORD. Only in services and commands: elsewhere, they would reject valid files."""
_PRINTS_FILE = re.compile(r"cat +/[\w./-]+\s*")
"""A command that has only the path of its secret."""
_SHELL_NAME = re.compile(r"(?<![\w.${-])(?:([\w.-]+)=|(-[\w.-]+)[ \t]+)")
_SCHEME = re.compile(rf"[\w.-]*{AUTHORIZATION}")
_SHELL_PART = re.compile(r""""([^"]*)"|'([^']*)'|\\(.)|([^\s;&|"'\\]+)""")
_SHELL_VALUE = re.compile(rf"(?:{_SHELL_PART.pattern})+")
_VALUE = (
    r"(?:\[[^\]\n]*\]?"
    r"|\"(?:[^\"\\\n]|\\.)*\"?|'(?:[^'\\\n]|\\.)*'?"
    r"|\\+\"(?:(?!\\+\")[^\n])*(?:\\+\")?|\\+'(?:(?!\\+')[^\n])*(?:\\+')?"
    r"|(?:bearer|basic|token)\s+\S+"
    r"|[^\s\"'\\,;&)}\]]+)"
)
_ASSIGNMENT = re.compile(rf"({_NAME}\\*[\"']?\s{{0,3}}(?:=>|[:=])\s{{0,3}}){_VALUE}", re.IGNORECASE)
# The value of a flag may be the next word, also in a list of words. A match that began at each dash of a long word
# would take quadratic time.
_FLAG = re.compile(
    rf"((?<![\w-])\w*-[\w-]*{_NAME}(?:\\*[\"']\s*,\s*|\s+))(?!(?-i:{FLAG_FORM})(?!\S)){_VALUE}", re.IGNORECASE
)
# vLLM's --api-key takes all words up to the next flag. For other flags, that would hide the rest of a command.
_QUOTED_KEY = rf"\\*[\"'](?!{FLAG_FORM}\\*[\"'])[^\s\"'\\,:}}\]][^\s\"'\\]*\\*[\"']"
_KEY = rf"{_QUOTED_KEY}|(?!{FLAG_FORM}(?![\w.-])|\d?[<>]|#)[^\s\"'\\,;&|)}}\]]+"
_API_KEYS = re.compile(rf"(--api[-_]key)((?:[ \t]+(?:{_KEY}))+|\\*[\"'](?:, ?{_QUOTED_KEY})+)")
_NEXT_KEY = re.compile(rf"([ \t,])(?:{_KEY})")
_URL_CREDENTIALS = re.compile(r"(://)([^/\s\"']+)@")
_KNOWN_FORM = re.compile(
    r"(?=[a-z])\b(?:(bearer\s+)[\w.~+/=-]{8,}"
    r"|sk-[\w-]{16,}|hf_\w{20,}|gh[pousr]_\w{20,}|AKIA[0-9A-Z]{16}\b|eyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*)",
    re.IGNORECASE,
)
_PRIVATE_KEY = re.compile(
    r"(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(?=-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL
)

# These patterns take seconds for a whole log, so they search only the lines with one of their words.
_NAME_WORDS = ("token", "key", "credential", "secret", "pass", "pwd", "auth", "jwt", "salt")
"""Each of `SECRET_NAMES` contains one of them."""
_KNOWN_FORM_WORDS = ("bearer", "sk-", "hf_", "ghp_", "gho_", "ghu_", "ghs_", "ghr_", "akia", "eyj")
"""Each alternative of `_KNOWN_FORM` begins with one of them."""
_FLAG_LINES = LinePattern(_FLAG)
_ASSIGNMENT_LINES = LinePattern(_ASSIGNMENT)
_KNOWN_FORM_LINES = LinePattern(_KNOWN_FORM)


def shorten_text(text: str, max_length: int) -> str:
    """Cut the text between words: a half secret would no longer be recognized."""
    if len(text) <= max_length:
        return text
    words, _, _ = text[: max_length - 1].rpartition(" ")
    return f"{words} …" if words else "…"


class Redactor:
    """Redacts secrets in texts. `known_secrets` are redacted wherever they occur: as they are, escaped or quoted."""

    def __init__(self, known_secrets: Iterable[str] = ()) -> None:
        forms = {form for value in known_secrets for form in _list_written_forms(value)}
        patterns = [
            re.escape(form)
            if len(form) >= _MIN_LENGTH_WITHIN_WORD
            else rf"(?<![a-zA-Z0-9]){re.escape(form)}(?![a-zA-Z0-9])"
            for form in sorted(forms, key=len, reverse=True)
        ]
        self._forms = forms
        self._known = LinePattern(re.compile("|".join(patterns))) if patterns else None

    def __call__(self, text: str) -> str:
        """Return the redacted text, which is also valid in UTF-8: file names may contain single surrogates.

        A `Message` keeps its Chinese form only if it has no secret.
        """
        redacted = self._redact(text)
        return text if redacted == text else redacted

    def _redact(self, text: str) -> str:
        text = text.encode("utf-8", "backslashreplace").decode()
        if self._known is not None:
            text = self._known.replace_matches(lambda _: REDACTED, text, find_texts(text, self._forms))
        text = WEBHOOK_URL.sub(rf"\1{REDACTED}", text)
        text = _PRIVATE_KEY.sub(rf"\1{REDACTED}", text)
        text = _URL_CREDENTIALS.sub(rf"\1{REDACTED}@", redact_probable_secrets(text))
        for pattern in (_FLAG_LINES, _ASSIGNMENT_LINES):
            text = pattern.replace_matches(_redact_value, text, find_words(text, _NAME_WORDS))
        text = _API_KEYS.sub(lambda match: match[1] + _NEXT_KEY.sub(_redact_value, match[2]), text)
        return _KNOWN_FORM_LINES.replace_matches(_redact_known_form, text, find_words(text, _KNOWN_FORM_WORDS))


def find_secret_values(data: object, name: str = "") -> list[str]:
    """List the secrets in nested data: all values below the name of a secret, and passwords in URLs."""
    if isinstance(data, Mapping):
        if not name and "notify" in data:
            rest = {key: value for key, value in data.items() if key != "notify"}
            return [*find_notify_secrets(data["notify"]).values(), *find_secret_values(rest)]
        if name == "services":
            # A service may be called `key-store`.
            services = list(data.values())
            return find_secret_values(services) + find_service_secrets(services)
        if name == "env_from":
            commands = {key: value for key, value in data.items() if not _PRINTS_FILE.fullmatch(f"{value}")}
            return find_secret_values(commands) + find_service_secrets(commands)
        # Below the name of a secret, the names of its parts do not matter.
        below = {key: name if _holds_secret(name) else f"{key}" for key in data}
        found = [secret for key, value in data.items() for secret in find_secret_values(value, below[key])]
        return found + find_service_secrets(list(data.values()) if name == "bin" else data.get("argv"))
    if isinstance(data, str):
        passwords = [match[2].rpartition(":")[2] for match in _URL_CREDENTIALS.finditer(data)]
        return [data, *passwords] if _holds_secret(name) else passwords
    if isinstance(data, Sequence):
        found = [secret for value in data for secret in find_secret_values(value, name)]
        pairs = pair_with_flags([f"{word}" for word in data], _holds_secret)
        return found + [value for flag, _, value in pairs if _holds_secret(flag)]
    return []


def _holds_secret(name: str) -> bool:
    return is_secret_name(name) and _HARMLESS_NAME.search(name) is None


def find_service_secrets(data: object, name: str = "") -> list[str]:
    """List the values that `redact_service` hides by their name."""
    found: list[str] = []
    redact_service(data, name, found)
    return found


def redact_service(data: Any, name: str = "", found: list[str] | None = None) -> Any:
    """Redact a service's settings, a part of them, or any command, also inside `sh -c`. `found` gets the secrets."""
    found = [] if found is None else found
    if isinstance(data, Mapping):
        return {key: redact_service(value, f"{key}", found) for key, value in data.items()}
    if isinstance(data, str):
        if not _holds_service_secret(name):
            return _redact_shell_text(data, found)
        found.append(data)
        return REDACTED
    if not isinstance(data, list | tuple):
        return data
    words = []
    pairs = pair_with_flags([word if isinstance(word, str) else "" for word in data], _holds_service_secret)
    for word, (flag, start, value) in zip(data, pairs, strict=True):
        key, equals, assigned = value.partition("=")
        if not isinstance(word, str):
            words.append(redact_service(word, flag, found))
        # The argument after `sh -c` may begin with an assignment, followed by a command.
        elif (
            equals
            and re.fullmatch(r"[\w.-]+", key)
            and not re.fullmatch(r"-[a-z]*c", flag)
            and not _holds_service_secret(flag)
        ):
            words.append(f"{start}{key}={redact_service(assigned, key, found)}")
        else:
            words.append(start + redact_service(value, flag, found))
    return words


def _redact_shell_text(text: str, found: list[str]) -> str:
    for match in reversed(list(_SHELL_NAME.finditer(text))):
        start = (_SCHEME.match(text, match.start()) or match).end()
        value = _SHELL_VALUE.match(text, start) if _holds_service_secret(match[1] or match[2]) else None
        # The shell reads such a value from a variable or a command.
        if value is None or re.match(r'"?(?:\$[A-Za-z_{(]|`)', value[0]):
            continue
        if match[1] or is_value_of_secret(value[0], match[2]):
            found.append(_SHELL_PART.sub(lambda part: part[part.lastindex or 0], value[0]))
            text = text[: value.start()] + REDACTED + text[value.end() :]
    return redact_text(text)


def _holds_service_secret(name: str) -> bool:
    return _holds_secret(name) or _SERVICE_SECRET_NAME.search(name) is not None


def _list_written_forms(value: str) -> set[str]:
    value = value.strip()
    if len(value) < MIN_SECRET_LENGTH or _HARMLESS.fullmatch(value):
        return set()
    quoted = (quote(value, safe=""), quote_plus(value, safe=""))
    in_quotes = (value.replace("'", "'\"'\"'"), value.replace("'", "''"), json.dumps(value, ensure_ascii=False)[1:-1])
    forms = {value, unquote(value), *quoted, *in_quotes, repr(value)[1:-1]}
    # The text of a revision may be a value in JSON.
    forms |= {json.dumps(form)[1:-1] for form in forms}
    return {form for form in forms if len(form) >= MIN_SECRET_LENGTH}


def _redact_known_form(match: re.Match[str]) -> str:
    """Keep the word "bearer"."""
    return (match[1] or "") + REDACTED


def _redact_value(match: re.Match[str]) -> str:
    """Keep the name, and the value's quotes or brackets, so that JSON stays valid."""
    value = match[0][len(match[1]) :]
    if value.startswith("[") and value.endswith("]"):
        return f'{match[1]}["{REDACTED}"]'
    opening = re.match(r"\\*[\"']", value)
    mark = opening[0] if opening else ""
    closing = mark if len(value) >= 2 * len(mark) and value.endswith(mark) else ""
    return f"{match[1]}{mark}{REDACTED}{closing}"
