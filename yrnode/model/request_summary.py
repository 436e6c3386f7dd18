"""The result of a search for requests. `interface/requests.py` has the meanings of the fields."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class LoggedAttempt:
    """The fields of an attempt's record that users can rely on."""

    rank: str
    group: str
    revision: str
    prefill: str
    outcome: str
    status: int
    began_s: float
    ttft_s: float | None
    duration_s: float
    events: int
    load: int = 0
    capacity: int = 0


@dataclass
class LoggedRequest:
    """A line of the access log, or an open request. A line has further keys, but neither `node` nor `stage`."""

    id: str
    time: float
    address: str
    key: int | None
    traceparent: str
    method: str
    api: str
    model: str
    size: int
    status: int
    outcome: str
    code: str
    last_failure: str
    wait_s: float
    ttft_s: float | None
    duration_s: float
    prompt_tokens: int | None
    completion_tokens: int | None
    finish_reason: str
    attempts: list[LoggedAttempt]
    key_name: str = ""
    cached_tokens: int | None = None
    wait_cause: str = ""
    stage: str = ""
    node: str = ""


@dataclass
class ClientUsage:
    """The requests of one client, in sum."""

    address: str
    key: int | None
    requests: int
    failed: int
    duration_s: float
    key_name: str = ""
    open_requests: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0


@dataclass
class ModelUsage:
    """The requests of one API key for one model, in sum."""

    model: str
    requests: int
    prompt_tokens: int | None
    cached_tokens: int | None
    completion_tokens: int | None
    uncounted_requests: dict[str, int]
    lost_requests: int


@dataclass
class KeyUsage:
    """The requests of one API key that have used tokens, in sum."""

    key_name: str
    requests: int
    prompt_tokens: int | None
    cached_tokens: int | None
    completion_tokens: int | None
    uncounted_requests: dict[str, int]
    lost_requests: int = 0
    models: list[ModelUsage] = field(default_factory=list)


@dataclass
class DayUsage:
    """The usage of one day, in the time zone of the node that runs the command."""

    day: str
    since: float
    until: float
    keys: list[KeyUsage]


@dataclass
class LogGap:
    """A time for which the access log or the sums of a node lack requests."""

    node: str
    since: float
    until: float
    reason: str
    lacks_tokens: bool = True


@dataclass
class UsageReport:
    """The usage of the whole cluster in a period. No list is cut."""

    usage_since: float | None = None
    usage_until: float | None = None
    is_rounded: bool = False
    lost_count: int = 0
    keys: list[KeyUsage] = field(default_factory=list)
    days: list[DayUsage] = field(default_factory=list)
    gaps: list[LogGap] = field(default_factory=list)
    missing_nodes: dict[str, str] = field(default_factory=dict)
    copied_nodes: dict[str, float] = field(default_factory=dict)
    unread_copies: dict[str, str] = field(default_factory=dict)


@dataclass
class RequestSummary(UsageReport):
    """The requests of all relays that match the arguments. Each list of requests or clients is cut at `-n`."""

    count: int = 0
    failed_count: int = 0
    open_count: int = 0
    open: list[LoggedRequest] = field(default_factory=list)
    latest: list[LoggedRequest] = field(default_factory=list)
    failed: list[LoggedRequest] = field(default_factory=list)
    slowest: list[LoggedRequest] = field(default_factory=list)
    clients: list[ClientUsage] = field(default_factory=list)
    unread_relays: dict[str, str] = field(default_factory=dict)
