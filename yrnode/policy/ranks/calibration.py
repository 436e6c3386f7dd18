"""Decide which kinds of probe count for a model, and which of them a rank no longer answers rightly.

A kind counts once the model has given 59 right answers in 60. It is broken if 7 of 8 further answers are wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

REQUIRED_RIGHT = 59
ALLOWED_MISSES = 1
CONFIRMATION_PROBES = 8
# During the calibration, kinds count that were never wrong: if each was right 3 times, and the broken ones 9 times
# together. A kind that the model only guesses causes such an alarm with a probability below 1 in 10,000.
EARLY_RIGHT = 3
EARLY_TOTAL = 9


class Outcome(Enum):
    RIGHT = "right"
    WRONG = "wrong"
    UNFIT = "unfit"  # the probe does not suit the server, which rejects it, for example
    UNANSWERED = "unanswered"  # an error or a timeout, which other checks handle
    UNTESTED = "untested"  # a probe for the cache that has had no hit, or was too costly to send


@dataclass(frozen=True)
class Calibration:
    """The answers of one model to one kind of probe."""

    right: int = 0
    missed: int = 0

    @property
    def has_passed(self) -> bool:
        return self.right >= REQUIRED_RIGHT

    @property
    def has_failed(self) -> bool:
        return not self.has_passed and self.missed > ALLOWED_MISSES

    @property
    def is_open(self) -> bool:
        return not self.has_passed and not self.has_failed

    @property
    def weight(self) -> int:
        """How many right answers show that later wrong ones are a fault."""
        return self.right if self.has_passed or (self.right >= EARLY_RIGHT and not self.missed) else 0

    def add(self, outcome: Outcome) -> Calibration:
        if not self.is_open or outcome in (Outcome.UNANSWERED, Outcome.UNTESTED):
            return self
        return Calibration(self.right + (outcome is Outcome.RIGHT), self.missed + (outcome is not Outcome.RIGHT))


def is_settled(outcomes: Sequence[Outcome], was_broken: bool) -> bool:
    """Whether the remaining probes of a confirmation can no longer change the state of a kind."""
    needed = Outcome.RIGHT if was_broken else Outcome.WRONG
    return len(outcomes) >= CONFIRMATION_PROBES or len(outcomes) - outcomes.count(needed) > ALLOWED_MISSES


def find_broken_kinds(
    outcomes: Mapping[str, Sequence[Outcome]], weights: Mapping[str, int], previous: Collection[str]
) -> list[str]:
    """Evaluate a confirmation. A kind that was broken needs as many right answers as it had wrong ones."""
    enough = CONFIRMATION_PROBES - ALLOWED_MISSES
    broken = [
        kind
        for kind, found in outcomes.items()
        if (found.count(Outcome.RIGHT) < enough if kind in previous else found.count(Outcome.WRONG) >= enough)
    ]
    is_proven = sum(weights[kind] for kind in broken) >= EARLY_TOTAL
    return [kind for kind in broken if is_proven or kind in previous]
