"""Notes for the user: what the cluster file does not contain as the scripts have it, and what to do about it.

Each names the line, the text there and the reason, for example

    not read: run.sh:3: ulimit -n 65536: the cluster file has no key for this command
    unresolved: run.sh:9: --port: no value in the scripts; ...
"""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from yrnode.importer.model.partial_values import format_unknown
from yrnode.model.grouping import group_pairs
from yrnode.model.redaction import Redactor, redact_service
from yrnode.model.secrets import REDACTED, is_secret_name, redact_argv

MAX_COMPLETE_LENGTH = 10_000
"""The longest text of a note. A `docker run` with 16 NPUs has about a tenth of it."""
MAX_TEXT_LENGTH = 120
MAX_TEXTS = 10
"""The most texts in one printed line. The JSON has all of them in full."""
_PASSWORD_OPTION = re.compile(
    r"""((?:sshpass|\blogin(?: \S+){0,8}?) -p ?|(?<!\S)(?:-u ?|--user[ =])["']?(?!\d+:\d+\b)[\w.@-]+:)"""
    r"""("[^"]*"|'[^']*'|\S+)"""
)
"""An option whose name does not show that it holds a password, as in `curl -u name:password`."""
_QUOTED_ASSIGNMENT = re.compile(r"""(?<!\S)(["'])(\w+=[^"'\s]* [^"']*)\1""")


class ScriptLine(NamedTuple):
    """A line of a script, from 1. Line 0 means the whole file."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


ALL_SCRIPTS = ScriptLine("", 0)
"""The source of notes that concern no particular script."""


@dataclass(frozen=True)
class ImportNote:
    file: str
    line: int | None
    text: str
    reason: str

    @property
    def source(self) -> ScriptLine:
        return ScriptLine(self.file, self.line or 0)

    def __str__(self) -> str:
        return ": ".join(filter(None, (str(self.source), self.text, self.reason)))


class NoteList(list[ImportNote]):
    def __init__(self) -> None:
        super().__init__()
        self._added: set[tuple[ScriptLine, str, str]] = set()

    def add(self, source: ScriptLine, text: str, reason: str) -> None:
        """Add a note, unless it is there already. Secrets are redacted, control characters replaced."""
        if (source, text, reason) not in self._added:
            self._added.add((source, text, reason))
            shown = _make_printable(_shorten(_redact(text), MAX_COMPLETE_LENGTH))
            self.append(ImportNote(source.file, source.line or None, shown, _make_printable(format_unknown(reason))))


@dataclass
class ImportNotes:
    """All notes of an import, by kind."""

    dropped: NoteList = field(default_factory=NoteList)
    """The parts of the scripts that are not needed with yrnode."""
    not_read: NoteList = field(default_factory=NoteList)
    """The parts of the scripts that could not be converted."""
    unresolved: NoteList = field(default_factory=NoteList)
    """The questions that the user must decide."""
    read: NoteList = field(default_factory=NoteList)
    """Files that were read although they were not given."""

    def add_read_file(self, source: ScriptLine, setting: str, file: str) -> None:
        self.read.add(source, setting, f"{file} was not given, and was read for its settings")


def format_notes(kind: str, notes: Iterable[ImportNote], *, is_complete: bool = False) -> list[str]:
    """Format the notes as lines. Notes share one if they have the same reason and script name.

    Unless `is_complete`, a line has only the first texts, shortened.
    """
    similar = group_pairs(((os.path.basename(note.file), note.reason), note) for note in notes)
    return [f"{kind}: {_merge_notes(found, is_complete)}" for found in similar.values()]


def _merge_notes(notes: list[ImportNote], is_complete: bool) -> str:
    texts = list(dict.fromkeys(note.text for note in notes))
    if not is_complete:
        texts = [_shorten(text, MAX_TEXT_LENGTH) for text in texts]
        texts = texts if len(texts) <= MAX_TEXTS else [*texts[:MAX_TEXTS], "…"]
    first = replace(notes[0], text="; ".join(texts))
    more = len({note.source for note in notes}) - 1
    return f"{first} (and {more} more {'line' if more == 1 else 'lines'})" if more else str(first)


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else text[: length - 1] + "…"


def _redact(text: str) -> str:
    text = _QUOTED_ASSIGNMENT.sub(lambda m: f"{m[1]}{_redact_assignment(m[2])}{m[1]}", format_unknown(text))
    words = Redactor()(text.replace("\\\n", " ")).split()
    line = " ".join(redact_service(redact_argv([_redact_assignment(word) for word in words])))
    return _PASSWORD_OPTION.sub(rf"\1{REDACTED}", line)


def _redact_assignment(word: str) -> str:
    name, equals, _ = word.partition("=")
    return f"{name}={REDACTED}" if equals and not name.startswith("-") and is_secret_name(name) else word


def _make_printable(text: str) -> str:
    """Replace the control characters, which a terminal would execute."""
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
