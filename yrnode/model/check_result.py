"""The result of a check, and its recent results."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Literal, TypedDict

from yrnode.model.limits import truncate_fields
from yrnode.model.message import Message

if TYPE_CHECKING:
    from typing_extensions import Unpack

CheckName = Literal[
    "answers", "cache", "canary", "completion", "coordinator", "engine", "generate", "handoff", "health", "keys",
    "kv", "liveness", "peers", "plugins", "process", "processes", "progress", "quorum", "ring", "sleep",
]  # fmt: skip
"""The checks that a decision reads by name, so that mypy finds a misspelled one. No other check is listed here."""
NOT_TESTED = Message("not tested, because ", "未测试：")


class CheckStatus(str, Enum):
    OK = "ok"
    FAIL = "fail"
    UNKNOWN = "unknown"  # the check itself could not run: never counted as a failure


class Measurements(TypedDict, total=False):
    """Values that decisions read, mostly to combine several checks. A missing value was not measured, and a flag is
    1.

    Names that end with `_s` are seconds.
    """

    waits: float  # flag of `quorum`: the member works and waits for the others, so its start timeout is extended
    rejected_s: float  # `quorum`: for how long members have rejected each other. The detail has the reason
    foreign_members: float  # `quorum`: how many other nodes belong to another etcd cluster, if they are its majority
    stale_s: float  # `liveness`: since when the file has not changed, although it can be written
    timed_out: float  # flag of any check: its probe was ended at the timeout
    no_verdict: float  # flag of any check: yrnode could not carry it out, or has discarded its result
    answered: float  # flag of a check of a URL: it fails although the server has answered
    disconnected: float  # flag of a check of a URL: the connection was refused, or ended without a valid answer
    resting_s: float  # `process`, `processes`: for how long a start has not loaded or computed, in steps of 5 s
    has_progressed: float  # flag of `processes`: since the last probe, a start has read weights or advanced a bar
    missed: float  # `canary`: test requests in a row without an answer
    refused: float  # flag of `canary`: the server rejects the test request, but answers
    invalid_body: float  # flag of `canary`: the status is 200, but the body is no answer
    unavailable: float  # flag of a test request: the queue may be full, as status 503 shows
    prompt_tokens: float  # of a test request that was answered
    errors_s: float  # `canary`: for how long it has got nothing but errors
    ends_start: float  # flag of `plugins`: its revision has never served, and must not begin without them
    asleep: float  # flag of `sleep`
    stopped_s: float  # `engine`: for how long one of its processes has been seen stopped
    no_cpu: float  # flag of `engine`: its processes use no CPU time, and it waits for no rank of another node
    raised: float  # flag of `engine`: a worker has logged an exception, and no work was done since
    server_busy: float  # flag of `engine`: the API server computes
    works: float  # flag of `progress`: the engine has just done work
    holds_up_group: float  # flag of `progress`: a long copy advances, for which all engines of the group wait
    clients_succeed: float  # flag of `progress`, `canary`: a request that this node did not send has just succeeded
    stalled_s: float  # `progress`: how long there has been demand without work
    requests_stalled_s: float  # `progress`: how long clients have waited while only test requests were answered
    backlog_s: float  # `progress`: how long there have always been several unfinished requests
    unreported_s: float  # `progress`: the same without the requests that a relay will repeat, if that is shorter
    stalls_new_requests: float  # flag of `progress`: later requests stall too, and no client is served
    stuck_again_s: float  # `progress`: how long no client was served, once repeating stuck requests has not helped
    failing_s: float  # `progress`: how long all requests of clients have failed
    succeeded_before: float  # flag of `progress`: until shortly before that, they succeeded
    stall_limit_s: float  # `progress`: from when on no work is a hang, although the processes use CPU time
    in_flight: float  # `progress`: the requests of clients
    running: float  # `progress`: the engine's gauges, as of its last step
    waiting: float
    cache_usage: float
    broken: float  # `answers`: how many kinds of probe get wrong answers
    collapsed: float  # flag of `answers`: so many that the model is of no use
    requested_at: float  # `answers`: the last request for a round of probes that it has completed (`collapses.py`)
    awaits_peer: float  # flag of `handoff`: it has not been tested yet
    hook_fails: float  # flag of `handoff`: it fails, although the ranks work as a proxy calls them
    route: float  # `completion`: the generation of the route that was tested (`model/escalation.py`)
    queued: float  # flag of `completion`, `canary`, `progress`: a test without an answer may only wait behind clients
    confirmed: float  # flag of `completion`: enough requests in a row have failed on this route
    narrowed: float  # flag of `completion`: direct requests to the ranks were tried too
    just_narrowed: float  # flag of `completion`: the ranks may still take these requests for clients
    ranks_answer: float  # flag of `completion`: a direct request was answered
    ranks_fail: float  # flag of `completion`: all direct requests have failed
    lost: float  # `cache`: prompts in a row that the external cache holds and that were not answered


@dataclass(frozen=True)
class CheckResult:
    """The result of one run of a check.

    `passes_gate`: it completes a start although it is not ok, as when the component has rejected only the test
    request. `waited_s`: the time that the timeout limits, if that is not the duration of the probe. `is_tested`: see
    `not_tested`.
    """

    status: CheckStatus
    detail: str
    duration_s: float = 0.0
    measurements: Measurements = field(default_factory=Measurements)
    passes_gate: bool = False
    waited_s: float = field(default=0.0, compare=False)
    is_tested: bool = True

    def __post_init__(self) -> None:
        # It may quote the output of another program.
        truncate_fields(self, "detail")

    @property
    def shown_status(self) -> CheckStatus:
        """The status for operators, to whom "ok" means that a test has succeeded."""
        return self.status if self.is_tested else CheckStatus.UNKNOWN


def ok(detail: str, **measurements: Unpack[Measurements]) -> CheckResult:
    return CheckResult(CheckStatus.OK, detail, measurements=measurements)


def fail(detail: str, **measurements: Unpack[Measurements]) -> CheckResult:
    return CheckResult(CheckStatus.FAIL, detail, measurements=measurements)


def unknown(detail: str, *, passes_gate: bool = False, **measurements: Unpack[Measurements]) -> CheckResult:
    return CheckResult(CheckStatus.UNKNOWN, detail, measurements=measurements, passes_gate=passes_gate)


def not_tested(reason: str, **measurements: Unpack[Measurements]) -> CheckResult:
    """Return the result of a check that has seen nothing fail, and nothing work.

    It is shown as unknown. Decisions take it as a pass, so it completes a start, ends an earlier failure and holds up
    no rollout.
    """
    return CheckResult(CheckStatus.OK, NOT_TESTED + reason, measurements=measurements, is_tested=False)


def untestable(detail: str) -> CheckResult:
    """Return the result of a check that yrnode lacks the means for.

    That holds up no start, and becomes a problem if it lasts.
    """
    return unknown(detail, passes_gate=True, no_verdict=1)


@dataclass(frozen=True)
class CheckHistory:
    """The latest result of a check and counts of the previous ones. Times are monotonic seconds.

    `failing`: has failed as often in a row as its threshold. `failure_periods`: how often that has begun.
    `failing_since`: the first of the present consecutive failures.
    """

    last_result: CheckResult = CheckResult(CheckStatus.UNKNOWN, Message("not run yet", "尚未运行"))
    last_run_at: float = 0.0
    consecutive_failures: int = 0
    consecutive_successes: int = 0
    failing: bool = False
    passed: bool = False
    failure_periods: int = 0
    failing_since: float = 0.0
    run_count: int = 0
    unknown_count: int = 0
