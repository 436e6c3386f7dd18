"""The backends of one instance of the router, as it lists them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

READD_CONFIRMED_S = 10.0
"""A draining backend that was added again counts as serving if it is still listed after this time. One version of the
sample proxy keeps such a backend, another removes it after its last request, and neither reports which it does."""


@dataclass
class ObservedBackends:
    """What one instance of the router does with its backends, by URL. Times are monotonic seconds.

    `draining`: removed by this node, but listed until the last request has finished. `readded_at`: added again while
    draining. `removed_at`: removed by another node or an operator, for a reason that is not known here.
    """

    listed: frozenset[str] = frozenset()
    draining: set[str] = field(default_factory=set)
    readded_at: dict[str, float] = field(default_factory=dict)
    removed_at: dict[str, float] = field(default_factory=dict)

    @property
    def serving(self) -> frozenset[str]:
        return self.listed - self.draining

    def update(self, listed: frozenset[str], desired_absent: Collection[str], now: float) -> None:
        """Compare the router's present list with the previous one."""
        removed = dict.fromkeys(self.serving - listed - self.readded_at.keys(), now)
        self.removed_at = {
            url: at
            for url, at in {**self.removed_at, **removed}.items()
            if url not in listed and url not in desired_absent
        }
        kept = {url for url, at in self.readded_at.items() if now - at >= READD_CONFIRMED_S}
        self.draining = (self.draining & listed) - kept
        self.readded_at = {url: at for url, at in self.readded_at.items() if url in listed}
        self.listed = listed

    def record_add(self, url: str, now: float) -> None:
        if url in self.draining:
            self.readded_at.setdefault(url, now)

    def record_removal(self, url: str) -> None:
        self.draining.add(url)
        self.readded_at.pop(url, None)
