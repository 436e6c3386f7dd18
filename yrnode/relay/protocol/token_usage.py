"""Decide which requests count as usage, and add up their tokens by key and model for the metrics."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from yrnode.relay.protocol.paths import is_inference, may_reach_engine
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, LOST, RequestRecord

TOKEN_KINDS = ("prompt", "cached", "completion")
MAX_ROWS = 4096
"""The most pairs of a key and a model that a process counts separately."""
OTHER_KEYS = "(other)"
"""The label of the keys that came after `MAX_ROWS` was reached. No key can have this name."""


class _Attempt(Protocol):
    @property
    def events(self) -> int: ...


def uses_tokens(method: str, api: str, outcome: str, attempts: Sequence[_Attempt]) -> bool:
    """Return whether a request counts as usage: its client has got output, or has left while a rank had it."""
    if not (is_inference(method, api) and may_reach_engine(method, api)):
        return False
    if outcome == COMPLETED or (outcome == CANCELLED and attempts):
        return True
    return any(attempt.events for attempt in attempts)


def counts_as_lost(method: str, api: str, outcome: str) -> bool:
    return outcome == LOST and is_inference(method, api)


class UsageRow(NamedTuple):
    """The usage of one key with one model. A report has it as a list, so fields may only be appended."""

    key: str
    model: str
    counts: list[int]
    """The number of requests, the tokens of each of `TOKEN_KINDS`, and for each the requests that lack its count."""

    @property
    def requests(self) -> int:
        return self.counts[0]

    def list_kinds(self) -> Iterable[tuple[str, int, int]]:
        """List each kind of tokens with its sum, and with the number of requests for which it is unknown."""
        return zip(TOKEN_KINDS, self.counts[_TOKENS_AT:], self.counts[_UNKNOWN_AT:], strict=False)


_TOKENS_AT = 1
_UNKNOWN_AT = _TOKENS_AT + len(TOKEN_KINDS)
NO_COUNTS = (0,) * (_UNKNOWN_AT + len(TOKEN_KINDS))


def count_usage(record: RequestRecord) -> tuple[int, ...]:
    """Return the `counts` of one request for which `uses_tokens` holds."""
    prompt, cached, completion = record.prompt_tokens, record.cached_tokens, record.completion_tokens
    return (
        1,
        prompt or 0,
        cached or 0,
        completion or 0,
        int(prompt is None),
        int(cached is None),
        int(completion is None),
    )


class UsageTotals:
    """The usage of the clients since the start of one process. A row is never removed, so no count decreases."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str], UsageRow] = {}

    def add(self, key: str, model: str, added: Sequence[int]) -> None:
        """Add the counts of an ended request. `model`: the label from `name_model`."""
        labels = key, model
        if labels not in self._rows:
            if len(self._rows) >= MAX_ROWS:
                labels = OTHER_KEYS, labels[1]
            self._rows.setdefault(labels, UsageRow(*labels, list(NO_COUNTS)))
        counts = self._rows[labels].counts
        counts[:] = map(int.__add__, counts, added)

    def add_report(self, report: Iterable[Sequence[Any]]) -> None:
        """Add the usage of another process."""
        self._rows = {(row.key, row.model): row for row in join_rows([self._rows.values(), report])}

    def build_report(self) -> list[UsageRow]:
        return list(self._rows.values())


def join_rows(reports: Iterable[Iterable[Sequence[Any]]]) -> list[UsageRow]:
    """Add up the rows of several processes, as their reports have them."""
    totals: dict[tuple[str, str], list[int]] = {}
    for report in reports:
        for key, model, counts, *_ in report:
            known = totals.get((key, model))
            totals[key, model] = counts if known is None else list(map(sum, zip(known, counts, strict=True)))
    return [UsageRow(*labels, counts) for labels, counts in totals.items()]
