"""Find the values in which a cluster file has `***` instead of a secret, as `yrnode config show` prints them."""

from __future__ import annotations

import re

from yrnode.config.limits import MAX_PROBLEMS
from yrnode.config.redacted_text import Redact
from yrnode.config.yaml import Document, KeyPath, KeyProblem, list_texts
from yrnode.config.yaml_errors import RESTORE_ADVICE
from yrnode.model.errors import UsageError
from yrnode.model.redaction import Redactor, redact_service
from yrnode.model.secrets import REDACTED

_SEPARATE = re.compile(r"(?<![\w*])\*{3}(?![\w*])")
_WHOLE_VALUE = re.compile(r'^(?:[\w.-]+=)?\*{3}$|"\s*:\s*"\*{3}"')
"""Matches `***` as the value of the key, of the flag or variable that its text sets, or of a key in JSON."""
_PROBE = "yrnodeprobe"


def find_redacted_values(document: Document) -> list[KeyProblem]:
    """Find `***` as a whole value, and wherever a secret would be redacted. Other asterisks are ordinary text."""
    paths = (path for path, text in list_texts(document.data) if REDACTED in text and _is_redacted(text))
    return [(path, RESTORE_ADVICE) for path in dict.fromkeys(paths)]


def reject_redacted_values(document: Document) -> None:
    """Raise UsageError with one line for each key whose value has been redacted."""
    _reject(document, find_redacted_values(document))


def reject_lost_secrets(old: Document, new: Document, redact: Redact) -> None:
    """Raise UsageError for each text that had a secret, and has got `***`. `redact` knows the secrets of `old`.

    A known secret is redacted in any text, where only this comparison tells it from ordinary asterisks.
    """
    hidden = {path: text for path, text in list_texts(old.data) if redact(text) != text}
    shown = set(map(redact, hidden.values()))

    def has_lost_secret(path: KeyPath, text: str) -> bool:
        has_more_asterisks = path in hidden and text.count(REDACTED) > hidden[path].count(REDACTED)
        return has_more_asterisks or text in shown

    _reject(new, [(path, RESTORE_ADVICE) for path, text in list_texts(new.data) if has_lost_secret(path, text)])


def _reject(document: Document, problems: list[KeyProblem]) -> None:
    if problems:
        raise UsageError(*(document.format_problem(*problem) for problem in problems[:MAX_PROBLEMS]))


def _is_redacted(text: str) -> bool:
    if _WHOLE_VALUE.search(text.strip()):
        return True
    filled = _SEPARATE.sub(_PROBE, text)
    return Redactor()(redact_service(filled)).count(_PROBE) < filled.count(_PROBE)
