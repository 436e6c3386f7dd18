"""Redacts command lines and environments: values whose flag or variable has the name of a secret."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

REDACTED = "***"
_MEASURES = (
    "threshold|index|prob|tree|time|timeout|latency|count|num|limit|budget|size|len|length|rate|ratio|usage|ttl"
    "|rotation"
    # In a variable or after "auth", the ID of a token may be the token itself, as in OpenStack.
    "|(?<!auth[-_]token[-_])(?<!access[-_]token[-_])(?-i:ids?)"
)
"""After "token", they make it a model's unit of text, or a property of a secret: `long-prefill-token-threshold`."""
SECRET_NAMES = (
    rf"(?:(?:access|auth|bearer|client|id|refresh|session)?token(?![-_](?:{_MEASURES})(?![a-z0-9]))"
    r"|(?:api|access|private|secret|encryption)[-_ ]?key|(?<!allow[-_])credentials?"
    r"|secret|password|passwd|passphrase|pwd|authorization|jwt|salt|requirepass|masterauth)"
)
"""Names of secrets in any text."""
# A flag or variable that is called "key" holds one. In other text, most keys are not secret.
_SECRET_OR_KEY = rf"(?:{SECRET_NAMES}|key)"
_NOT_SECRET = frozenset({"initial-cluster-token", "key-file", "peer-key-file", "etcd_key", "PWD"})
"""The name of the etcd cluster, paths of keys, and the shell's working directory: operators need to see them."""
_SECRET_NAME = re.compile(rf"(?:^|[-_.]){_SECRET_OR_KEY}(?:$|[-_.])", re.IGNORECASE)
_JSON_SECRET = re.compile(
    rf'("(?:[^"]*[-_.])?{_SECRET_OR_KEY}(?:[-_.][^"]*)?"\s*:\s*)"(?:[^"\\]|\\.)*"', re.IGNORECASE
)
_URL_CREDENTIALS = re.compile(r"(://)[^/\s]+@")
_PORT = r"(?:\d{1,5}|\$\{?\w+\}?)[/?#,;]"
_PASSWORD_WITH_SLASH = re.compile(rf"(://)[^/\s:@\[\"']*:(?!{_PORT})(?:(?!://|@[\w.-]+:{_PORT})[^\s\"'])*@")
"""A path may contain @ too, but then a port follows the colon."""
AUTHORIZATION = r"(?i:authorization[=:] ?(?:basic|bearer) )"
_HEADER_CREDENTIALS = re.compile(rf"({AUTHORIZATION})[\w.~+/=-]+")
FLAG_FORM = r"(?:--?|--[a-z][\w.-]*|-[A-Za-z][0-9]?|-[a-z][a-z_.-]*)(?:=(?s:.*))?"
_NEEDS_VALUE = re.compile(
    rf"-+(?!-|(?:no|ask|prompt|enable|disable|use|skip|require|with|without|hf)[-_])[\w.-]*{_SECRET_OR_KEY}",
    re.IGNORECASE,
)
"""`--no-password`, `--password-stdin` and vLLM's `--hf-token` may stand alone."""


def is_secret_name(name: str) -> bool:
    """Whether a flag or variable of this name holds a secret."""
    name = name.lstrip("-")
    return name not in _NOT_SECRET and _SECRET_NAME.search(name) is not None


def redact_text(text: str) -> str:
    """Redact credentials in URLs and headers, and secret values in JSON."""
    return redact_certain_secrets(redact_probable_secrets(text))


def redact_probable_secrets(text: str) -> str:
    """Redact credentials in headers, and passwords with a slash. `apply` still accepts a file with these forms."""
    return _HEADER_CREDENTIALS.sub(rf"\1{REDACTED}", _PASSWORD_WITH_SLASH.sub(rf"\1{REDACTED}@", text))


def redact_certain_secrets(text: str) -> str:
    return _JSON_SECRET.sub(rf'\1"{REDACTED}"', _URL_CREDENTIALS.sub(rf"\1{REDACTED}@", text))


def is_value_of_secret(word: str, bare_flag: str) -> bool:
    """Whether a word after a secret flag is a value, which may begin with a dash, and not the next flag.

    `bare_flag`: that flag, unless it has a value already.
    """
    return not re.fullmatch(FLAG_FORM, word) or _NEEDS_VALUE.fullmatch(bare_flag) is not None


def pair_with_flags(
    argv: Sequence[str], holds_secret: Callable[[str], bool] = is_secret_name
) -> Iterator[tuple[str, str, str]]:
    """Yield for each word the flag to which its value belongs, the text before the value, and the value.

    Example: `--a b --c=d` gives ("", "", "--a"), ("--a", "", "b") and ("--c", "--c=", "d").
    """
    flag = ""
    for previous, word in pairwise(("", *argv)):
        bare_flag = flag if previous == flag else ""
        if not word.startswith("-") or (holds_secret(flag) and is_value_of_secret(word, bare_flag)):
            yield flag, "", word
        elif assignment := re.fullmatch(r"([\w.-]+)=(.*)", word, re.DOTALL):
            flag = ""
            yield assignment[1], f"{assignment[1]}=", assignment[2]
        else:
            flag = word
            yield "", "", word


def redact_argv(argv: Sequence[str]) -> list[str]:
    """Redact the values of secret flags. A flag may have several."""
    pairs = pair_with_flags(argv)
    return [start + (REDACTED if is_secret_name(flag) else redact_text(value)) for flag, start, value in pairs]


def redact_env(env: Mapping[str, str]) -> dict[str, str]:
    return {name: REDACTED if is_secret_name(name) else redact_text(value) for name, value in env.items()}
