"""Parse the flags of a command: `serve /m --port 8000 --x a b` has the flags `port` and `x`."""

import itertools
import re
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from yrnode.config.characters import INVISIBLE, describe_character
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.model.errors import UsageError

FlagValue: TypeAlias = bool | str | tuple[str, ...]
"""True for a flag without a value, a tuple for several values. Parts of them may be unknown."""
HostPort: TypeAlias = tuple[str, int | None]

_COLLECTING_FLAGS = ("--middleware", "--pd-kv-events")
"""With these, each value counts."""
_UNKNOWN_WORDS = "its value is not known, so it is omitted; add its flags to args"
_NEGATIVE_NUMBER = re.compile(r"-[0-9.]+")
_OTHER_DASH = r"[\u2010-\u2015\u2212\ufe58\ufe63\uff0d]"
_DISGUISED_FLAGS = (
    re.compile(rf"^\s*(?:-[a-z0-9_.-]*)?({_OTHER_DASH}|(?<=\S){INVISIBLE.pattern})(?![\u2014\u4e00-\u9fff]+$)."),
    re.compile(rf"^[^{{ ]*?({INVISIBLE.pattern})(?:-|{_OTHER_DASH}){{1,2}}[A-Za-z]"),
)
"""Such a character is in the flag's name, or stands before the flag."""
_INDENTED_FLAG = re.compile(r"[^\s{]* +(--[a-z][\w.-]*)(=\S*)?")


class ParsedFlags(dict[str, FlagValue]):
    """The flags of a command by name, without `--`."""

    def __init__(self, words: Sequence[str], short_names: Mapping[str, str] | None = None) -> None:
        """Parse the words. `short_names` maps short flags to long ones, such as `-tp` to `--tensor-parallel-size`."""
        super().__init__()
        self.leading: list[str] = []
        """Words before the first flag."""
        self.unexpected: list[str] = []
        """Words that belong to no flag."""
        self.repeated: list[str] = []
        """Flags that are given again. Their last value counts."""
        values: dict[str, list[str]] = {}
        current: list[str] | None = None
        flag = ""
        for word in words:
            name, equals, value = word.partition("=")
            name = (short_names or {}).get(name, name)
            if name.startswith("--") and len(name) > 2 and partial_values.is_known(name):
                if name[2:] in values:
                    self.repeated.append(name)
                flag = name
                values[name[2:]] = [value] if equals else []
                # a flag with "=" takes no further values
                current = None if equals else values[name[2:]]
            elif (word.startswith("-") and not _NEGATIVE_NUMBER.fullmatch(word)) or (
                partial_values.is_further_argument(word, flag, bool(current)) and flag
            ):
                self.unexpected.append(word)
                current = None
            elif current is not None:
                current.append(word)
            else:
                (self.unexpected if values else self.leading).append(word)
        for name, given in values.items():
            self[name] = tuple(given) if len(given) > 1 else given[0] if given else True

    def report_unexpected(self, source: ScriptLine, notes: ImportNotes) -> None:
        """Add notes for the words that are not flags."""
        for word in (*self.leading, *self.unexpected):
            reason = "not a known flag or value" if partial_values.is_known(word) else _UNKNOWN_WORDS
            notes.not_read.add(source, word, reason)
        for name in self.repeated:
            if name in _COLLECTING_FLAGS:
                notes.not_read.add(source, name, "given twice, and the cluster file has only its last value")
            elif name[2:] in self:
                notes.dropped.add(source, name, "given twice; as in the script, the last value is used")

    def pop_text(self, name: str) -> str:
        """Remove a flag and return its value, or an empty string if it does not have exactly one."""
        value = self.pop(name, "")
        return value if isinstance(value, str) else ""

    def pop_number(self, name: str, default: int | None = None) -> int | None:
        """Remove a flag and return its number. Return `default` if it is missing, and None if it is not a number."""
        return parse_number(self.pop(name)) if name in self else default

    def pop_words(self, name: str) -> tuple[str, ...]:
        return get_flag_words(self.pop(name, True))


def reject_disguised_flags(argv: Sequence[str], place: str) -> None:
    """Raise UsageError for a word that only looks like a flag, and would become a value of the flag before it."""
    for previous, word in itertools.pairwise(argv):
        for pattern in _DISGUISED_FLAGS:
            if found := pattern.search(word):
                raise UsageError(f"{place}: a flag has {describe_character(found[1])}")
        # An option such as --worker_args has flags as its value.
        if not previous.endswith(("args", "-w")) and (found := _INDENTED_FLAG.fullmatch(word)):
            advice = "remove the backslash or the quotes before it"
            raise UsageError(f"{place}: {found[1]} is part of a value, because its space is escaped; {advice}")


def get_flag_words(value: FlagValue) -> tuple[str, ...]:
    """Return the values of a flag; none for a flag without a value."""
    return value if isinstance(value, tuple) else () if isinstance(value, bool) else (value,)


def format_flag_value(value: FlagValue) -> bool | str | list[str]:
    """Return the value as it is written in the script."""
    words = [partial_values.format_unknown(word) for word in get_flag_words(value)]
    return words if isinstance(value, tuple) else words[0] if words else True


def format_flag(name: str, value: FlagValue) -> str:
    return " ".join((f"--{name}", *get_flag_words(value)))


def parse_number(value: object) -> int | None:
    """Parse a number below a million."""
    return int(value) if isinstance(value, str) and re.fullmatch(r"[0-9]{1,6}", value) else None


def parse_host_port(text: str) -> HostPort:
    """Parse `http://HOST:PORT` or `HOST:PORT`. The port is None if it is missing or unknown."""
    host, colon, port = text.rpartition("://")[2].rstrip("/").rpartition(":")
    if not colon:
        return port, None
    return host, int(port) if re.fullmatch(r"[0-9]{1,5}", port) else None
