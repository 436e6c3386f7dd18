"""The rows of `bench.json`, calculated from samples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from bench.contract import LINES, SERVE_AGAIN, Line


def percentile(samples: Sequence[float], share: float) -> float:
    """The nearest-rank percentile: the smallest sample that is not exceeded by this share of all. `share` is in (0,
    1]."""
    if not samples:
        raise ValueError("no samples")
    # Rounded, so that 0.99 of 100 does not become rank 100 because of floating-point errors.
    rank = math.ceil(round(share * len(samples), 9))
    return sorted(samples)[max(1, rank) - 1]


@dataclass(frozen=True)
class Peer:
    """The result of another program for the same task, in the unit of the row. `value` is None if it could not be
    measured, and `reason` says why."""

    name: str
    value: float | None = None
    n: int = 0
    reason: str = ""

    def json(self) -> dict[str, Any]:
        return {"name": self.name, "value": _short(self.value), "n": self.n, "reason": self.reason}


def peer(name: str, samples: Sequence[float], share: float, reason: str = "") -> Peer:
    """Calculate the same statistic as for the row. `reason`: why there are no samples, or no more of them."""
    return (
        Peer(name, percentile(samples, share), len(samples), reason)
        if samples
        else Peer(name, reason=reason or "not measured")
    )


@dataclass(frozen=True)
class Row:
    """`samples` in the unit of the line. Without samples, `note` says why it could not be measured."""

    name: str
    samples: tuple[float, ...]
    peers: tuple[Peer, ...] = ()
    note: str = ""

    @property
    def line(self) -> Line:
        return (LINES | SERVE_AGAIN)[self.name]

    @property
    def stat(self) -> str:
        """The statistic of the value. With less than 100 samples, the 99th percentile is the worst of them."""
        n = len(self.samples)
        return f"worst of {n}" if self.line.stat == "p99" and 0 < n < 100 else self.line.stat

    @property
    def value(self) -> float | None:
        return percentile(self.samples, self.line.share) if self.samples else None

    @property
    def met(self) -> bool | None:
        """None without a target or without samples."""
        value, target = self.value, self.line.target
        if value is None or target is None:
            return None
        return value <= target if self.line.inclusive else value < target

    @property
    def best_peer(self) -> Peer | None:
        """The best peer that could be measured, otherwise the first one."""
        measured = [p for p in self.peers if p.value is not None]
        return min(measured, key=lambda p: p.value or 0.0) if measured else next(iter(self.peers), None)

    def json(self) -> dict[str, Any]:
        value, best_peer = self.value, self.best_peer
        peer_value = best_peer.value if best_peer else None
        return {
            "name": self.name,
            "value": _short(value),
            "unit": self.line.unit,
            "n": len(self.samples),
            "p50": _short(percentile(self.samples, 0.5)) if self.samples else None,
            "p99": _short(percentile(self.samples, 0.99)) if self.samples else None,
            "target": self.line.target,
            "met": self.met,
            "peer": best_peer.name if best_peer else None,
            "peer_value": _short(peer_value),
            "ratio": _short(peer_value / value) if value and peer_value is not None else None,
            "stat": self.stat,
            "description": self.line.description,
            "peers": [p.json() for p in self.peers],
            "note": self.note,
        }


def _short(value: float | None) -> float | None:
    """Four significant digits."""
    return None if value is None else float(f"{value:.4g}")
