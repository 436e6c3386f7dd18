"""Convert the values that YAML reads otherwise than they are meant, such as `false`, `True` and `$NAME`.

New text gets all conversions. A stored revision skips those after its reading (`Revision.reading`), so an upgrade
changes no command. For the same reason, a reading never changes after its release.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from yrnode.config.fields import ValueKind, to_text
from yrnode.config.spellings import BOOLEAN_WORDS
from yrnode.config.value_kinds import convert_values, list_values
from yrnode.config.vllm_arguments import normalize_name
from yrnode.config.vllm_switches import ON_BY_DEFAULT, is_switch
from yrnode.config.yaml import Document, KeyPath, KeyProblem
from yrnode.model.revision import FIRST_READING, READINGS, SECOND_READING, THIRD_READING

_SWITCH_WORDS = {**BOOLEAN_WORDS, "1": True, "0": False}


@dataclass(frozen=True)
class ConvertedDocument:
    """A document with its values as they are meant.

    `reading`: the first one that gives these values. `guesses`: the values that may be meant as text.
    """

    document: Document
    reading: str
    guesses: tuple[KeyProblem, ...] = ()


class _Reading:
    """The step from the previous reading to this one. `differs`: the text has another meaning in the previous one."""

    def __init__(self, written: Document) -> None:
        self.differs = False
        self.guesses: list[KeyProblem] = []
        self._written = written
        self.document = replace(written, data=convert_values(written.data, self._convert))

    def _convert(self, kind: ValueKind, path: KeyPath, value: Any) -> Any:
        raise NotImplementedError

    def _keep_capitals(self, path: KeyPath, value: Any) -> Any:
        """Return a boolean with capitals as it was written. YAML reads `True` as a boolean, whose text is `true`."""
        text = self._written.unquoted.get(path, "")
        if not isinstance(value, bool) or text == text.lower():
            return value
        self.differs = True
        return text


class _SecondReading(_Reading):
    def __init__(self, written: Document) -> None:
        self._switched_off = {
            (path[:2], normalize_name(name))
            for kind, path, table in list_values(written.data)
            if kind is ValueKind.ARGS and path[0] == "groups" and isinstance(table, dict)
            for name, value in table.items()
            if normalize_name(name) in ON_BY_DEFAULT and _parse_switch(value) is False
        }
        super().__init__(written)

    def _convert(self, kind: ValueKind, path: KeyPath, value: Any) -> Any:
        if kind is ValueKind.JSON:
            return self._read_json(path, value)
        if kind is ValueKind.MODEL and isinstance(value, str) and re.fullmatch(r"\.{0,2}/.*[^/]/+", value, re.DOTALL):
            # The first reading removes the slash (`is_first_reading`).
            self.differs = True
        if not isinstance(value, dict):
            return value
        if kind is ValueKind.ENV:
            return {name: self._read_variable((*path, name), item) for name, item in value.items()}
        # The names of its flags do not show which of them take a value in a router of the user's own.
        if kind is ValueKind.ARGS and self._written.get(path[:-1]).get("kind") != "command":
            args = {name: self._read_flag((*path, name), item) for name, item in value.items()}
            return self._add_negations(path, args) if path[0] == "groups" else args
        return value

    def _read_variable(self, path: KeyPath, value: Any) -> Any:
        if not isinstance(value, str):
            return self._keep_capitals(path, value)
        if "$" not in value:
            return value
        name = str(path[-1])
        # Only its own name is certain to be a reference. A password or `$ORIGIN` must stay as it is.
        own_reference = re.compile(rf"(?<![\\$])\${re.escape(name)}(?![A-Za-z0-9_])")
        if own_reference.search(value):
            self.differs = True
            return own_reference.sub(lambda _: f"${{{name}}}", value)
        return value

    def _read_flag(self, path: KeyPath, value: Any) -> Any:
        flag = normalize_name(str(path[-1]))
        if isinstance(value, dict):
            return self._read_json(path, value)
        if isinstance(value, list):
            words = enumerate(value)
            return [self._read_json((*path, at), w) if isinstance(w, dict | list) else w for at, w in words]
        if "." in flag and path[0] == "groups":
            return self._read_dotted_key(path, value)
        if flag == "config" and path[0] == "groups" and value is not False:
            # In the first reading, yrnode's own flags override those of this file (`is_first_reading`).
            self.differs = True
        switch = _parse_switch(value)
        if is_switch(flag) and switch is not None and not isinstance(value, bool):
            self.differs = True
            return switch
        return value

    def _read_dotted_key(self, path: KeyPath, value: Any) -> Any:
        """Convert the value of a dotted key. It sets one key of a JSON flag, so it always has a value."""
        value = self._read_json(path, value) if isinstance(value, str) else value
        group_args = self._written.data["groups"][path[1]].get("args")
        of_group = group_args.get(path[-1], False) if isinstance(group_args, dict) else False
        # For a node, false also removes a number or text of its group.
        if not isinstance(value, bool) or (not value and str(of_group).lower() not in BOOLEAN_WORDS):
            return value
        if isinstance(self._written.get(path), bool):
            self.differs = True
        return to_text(value)

    def _read_json(self, path: KeyPath, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._read_json((*path, key), item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._read_json((*path, index), item) for index, item in enumerate(value)]
        meant = BOOLEAN_WORDS.get(self._written.unquoted.get(path, "").lower())
        if meant is None or isinstance(value, bool):
            return value
        advice = f'use {to_text(meant)}, or "{value}" for the text'
        self.differs = True
        self.guesses.append((path, f"{value} is read as {to_text(meant)}; {advice}"))
        return meant

    def _add_negations(self, path: KeyPath, args: Mapping[str, Any]) -> dict[str, Any]:
        """Add `no-…` for the flags that are switched off.

        Tables override each other key by key. So `true` also removes the `no-…` that another table has got.
        """
        flags = {normalize_name(name) for name in args}
        result = {}
        for name, value in args.items():
            result[name] = value
            flag = normalize_name(name)
            if (path[:2], flag) in self._switched_off and isinstance(value, bool) and f"no-{flag}" not in flags:
                result[f"no-{flag}"] = not value
                if self._written.get((*path, name)) is False:
                    self.differs = True
        return result


class _ThirdReading(_Reading):
    """The reading in which `True` keeps its capitals in a list of words, as it does in `env`."""

    def _convert(self, kind: ValueKind, path: KeyPath, value: Any) -> Any:
        if kind in (ValueKind.COMMAND, ValueKind.EXPANDED_COMMAND):
            return self._read_words(path, value)
        if kind is ValueKind.ARGS and isinstance(value, dict):
            # The value of a dotted key is JSON.
            return {name: v if "." in name else self._read_words((*path, name), v) for name, v in value.items()}
        return value

    def _read_words(self, path: KeyPath, value: Any) -> Any:
        if not isinstance(value, list):
            return value
        return [self._keep_capitals((*path, at), word) for at, word in enumerate(value)]


def convert_document(written: Document, last_reading: str) -> ConvertedDocument:
    """Convert the values by all readings up to `last_reading`."""
    converted = ConvertedDocument(written, FIRST_READING)
    for reading, convert in ((SECOND_READING, _SecondReading), (THIRD_READING, _ThirdReading)):
        if READINGS.index(reading) > READINGS.index(last_reading):
            break
        step = convert(written)
        written = step.document
        if step.differs:
            converted = ConvertedDocument(written, reading, (*converted.guesses, *step.guesses))
    return converted


def _parse_switch(value: object) -> bool | None:
    return _SWITCH_WORDS.get(str(value).lower()) if isinstance(value, str | int) else None
