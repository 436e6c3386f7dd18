"""Notes for the user: what the cluster file does not contain as the scripts have it, and what to do about it.

Each names the line, the text there and the reason, for example

    not read: run.sh:3: ulimit -n 65536: the cluster file has no key for this command
    unresolved: run.sh:9: --port: no value in the scripts; ...
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from yrnode.model.secrets import REDACTED, is_secret_name, redact_argv
from yrnode.script_importer.model.partial_values import format_unknown

MAX_TEXT_LENGTH = 120


class ScriptLine(NamedTuple):
    """A line of a script, from 1. Line 0 means the whole file."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


ALL_SCRIPTS = ScriptLine("", 0)
"""For notes that concern no particular script."""


@dataclass(frozen=True)
class ImportNote:
    file: str
    line: int | None
    text: str
    reason: str

    def __str__(self) -> str:
        return ": ".join(filter(None, (str(ScriptLine(self.file, self.line or 0)), self.text, self.reason)))


class NoteList(list[ImportNote]):
    def add(self, source: ScriptLine, text: str, reason: str) -> None:
        """Add a note, unless it is there already. Secrets are redacted, control characters replaced."""
        note = ImportNote(source.file, source.line or None, _make_printable(_shorten(text)), _make_printable(reason))
        if note not in self:
            self.append(note)


@dataclass
class ImportNotes:
    """All notes of an import, by kind."""

    dropped: NoteList = field(default_factory=NoteList)
    """Not needed with yrnode."""
    not_read: NoteList = field(default_factory=NoteList)
    """Not understood."""
    unresolved: NoteList = field(default_factory=NoteList)
    """For the user to decide."""

    def format_lines(self) -> Iterator[str]:
        """Those that need the user are first. Equal notes share a line, and so do all dropped for one reason."""
        for kind, notes in (("unresolved", self.unresolved), ("not read", self.not_read), ("dropped", self.dropped)):
            equal = defaultdict(list)
            for note in notes:
                equal["" if notes is self.dropped else note.text, note.reason].append(note)
            yield from (f"{kind}: {_merge_notes(found)}" for found in equal.values())


def _merge_notes(notes: list[ImportNote]) -> str:
    first = replace(notes[0], text="; ".join(dict.fromkeys(note.text for note in notes)))
    more = len({(note.file, note.line) for note in notes}) - 1
    return f"{first} (and {more} more {'line' if more == 1 else 'lines'})" if more else str(first)


def _shorten(text: str) -> str:
    words = [_redact_assignment(word) for word in format_unknown(text).replace("\\\n", " ").split()]
    line = " ".join(redact_argv(words))
    return line if len(line) <= MAX_TEXT_LENGTH else line[: MAX_TEXT_LENGTH - 1] + "…"


def _redact_assignment(word: str) -> str:
    name, equals, _ = word.partition("=")
    return f"{name}={REDACTED}" if equals and not name.startswith("-") and is_secret_name(name) else word


def _make_printable(text: str) -> str:
    """Replace the control characters, which a terminal would execute."""
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
