"""Decide which kinds of probe count for a model, and which of them a rank no longer answers rightly.

A kind counts once the model has given 59 right answers in 60. It is broken if 7 of 8 further answers are wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

REQUIRED_RIGHT, ALLOWED_MISSES = 59, 1
CONFIRMATION_PROBES = 8
EARLY_RIGHT, EARLY_KINDS = 3, 3
"""During the calibration, so many kinds count if they break together, and each was right so often and never wrong."""


class Outcome(Enum):
    RIGHT = "right"
    WRONG = "wrong"
    UNFIT = "unfit"  # the probe does not suit the server, which rejects it, for example
    UNANSWERED = "unanswered"  # an error or a timeout, which other checks handle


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
    def is_promising(self) -> bool:
        return self.right >= EARLY_RIGHT and not self.missed

    def add(self, outcome: Outcome) -> Calibration:
        if not self.is_open or outcome is Outcome.UNANSWERED:
            return self
        return Calibration(self.right + (outcome is Outcome.RIGHT), self.missed + (outcome is not Outcome.RIGHT))


def list_witnesses(calibrated: Sequence[str], promising: Sequence[str]) -> list[str]:
    """Return the kinds whose wrong answers may lead to an alarm."""
    witnesses = list(dict.fromkeys((*calibrated, *promising)))
    return witnesses if len(witnesses) >= EARLY_KINDS else list(calibrated)


def is_settled(outcomes: Sequence[Outcome], was_broken: bool) -> bool:
    """Whether the remaining probes of a confirmation can no longer change the state of a kind."""
    needed = Outcome.RIGHT if was_broken else Outcome.WRONG
    return len(outcomes) >= CONFIRMATION_PROBES or len(outcomes) - outcomes.count(needed) > ALLOWED_MISSES


def find_broken_kinds(
    outcomes: Mapping[str, Sequence[Outcome]], calibrated: Collection[str], previous: Collection[str]
) -> list[str]:
    """Evaluate a confirmation. A kind that was broken needs as many right answers as it had wrong ones."""
    enough = CONFIRMATION_PROBES - ALLOWED_MISSES
    broken = [
        kind
        for kind, found in outcomes.items()
        if (found.count(Outcome.RIGHT) < enough if kind in previous else found.count(Outcome.WRONG) >= enough)
    ]
    return [kind for kind in broken if len(broken) >= EARLY_KINDS or kind in calibrated or kind in previous]
