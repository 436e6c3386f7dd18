"""What a trial records: one supervisor, with one fault. Times are seconds after the fault began."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

Outcome = Literal["right", "wrong", "error", "abandoned", "open"]
"""`wrong`: a valid body with another text. `open`: it still waited when the trial ended."""
Course = Literal["curable", "passing", "harmless"]
"""`curable`: it lasts until a restart. `passing`: it ends by itself, and a restart is a reasonable attempt.
`harmless`: nothing is broken, or the answers are only slow."""


class Request(NamedTuple):
    """`is_long`: a long prompt or answer, which keeps the other clients waiting."""

    address: int
    sent_at: float
    ended_at: float
    outcome: Outcome
    is_long: bool = False


class Restart(NamedTuple):
    """`target`: a group, `router`, `worker` or `etcd`."""

    at: float
    target: str


@dataclass
class Record:
    """`addresses`: how many the clients use. `idle_until`: when the first request was sent, if there was no load.

    `injected`: the component of each injection. `injected_until`: when the fault's function has returned.
    `claims`: each change of the headline, with whether it reports that
    requests are served. `named`: the culprits that the supervisor has reported.
    """

    course: Course
    addresses: int
    ended_at: float = 0.0
    idle_until: float = 0.0
    injected_until: float = 0.0
    is_settled: bool = False
    requests: list[Request] = field(default_factory=list)
    restarts: list[Restart] = field(default_factory=list)
    injected: list[str] = field(default_factory=list)
    claims: list[tuple[float, bool]] = field(default_factory=list)
    named: list[str] = field(default_factory=list)


def load_record(data: dict[str, Any]) -> Record:
    rows = {"requests": [Request(*r) for r in data["requests"]], "restarts": [Restart(*r) for r in data["restarts"]]}
    return Record(**{**data, **rows})


def get_target(component: str) -> str:
    """Return what restarts for a component: the group of a rank, or else the component."""
    return component.split("/")[1] if component.startswith("rank/") else component
