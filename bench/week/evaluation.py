"""Compare the record of a week with the targets. Nothing here reads the cluster."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from bench.week.record import Headline, Request, Step, Week

MIN_OUTAGE_S = 1.0
"""Four requests in a row. Fewer also fail while one of two replicas serves."""
NOTIFY_S = 15.0
MAX_COPIES = 2
"""Of one message, while nodes cannot reach each other."""


def is_excused(request: Request, step: Step) -> bool:
    """Whether the request was in flight at the step's fault, or was sent just after it."""
    fault_at = step.fault_at
    return fault_at is not None and request.ended_at >= fault_at and request.sent_at <= fault_at + step.excused_s


def has_lost_relay(request: Request, step: Step) -> bool:
    """Whether the request was in flight on the step's dead relay, or was sent to it afterwards."""
    if step.fault_at is None or request.port not in step.dead_ports:
        return False
    return request.ended_at >= step.fault_at and request.sent_at < step.ended_at


def record_connection_share(step: Step, ports: set[int]) -> None:
    """The loss of a relay shows nothing unless it had at least half of `ports`, the client's connections."""
    count = len(ports.intersection(step.dead_ports))
    has_enough = count > 0 and count >= len(ports) / 2
    findings = step.notes if has_enough else step.problems
    findings.append(f"the relay had {count} of the client's {len(ports)} connections")


def find_step(request: Request, steps: Sequence[Step]) -> Step:
    """Return the step that excuses a lost request, or else the one during which it was sent."""
    excusing = (step for step in steps if is_excused(request, step) or has_lost_relay(request, step))
    begun = (step for step in reversed(steps) if step.began_at <= request.sent_at)
    return next(itertools.chain(excusing, begun), steps[0])


def list_lost_requests(week: Week, step: Step) -> list[Request]:
    return [request for request in week.requests if request.is_lost and find_step(request, week.steps) is step]


def measure_slowest_answer(week: Week, step: Step) -> float:
    answered = (r for r in week.requests if not r.is_lost and step.began_at <= r.sent_at < step.ended_at)
    return max((request.ended_at - request.sent_at for request in answered), default=0.0)


def list_outages(requests: Sequence[Request]) -> list[tuple[float, float]]:
    """Return the times in which no request that was sent got an answer."""
    ordered = sorted(requests, key=lambda request: request.sent_at)
    runs = [(is_lost, list(run)) for is_lost, run in itertools.groupby(ordered, lambda request: request.is_lost)]
    ends = [*(run[0].sent_at for _, run in runs[1:]), ordered[-1].sent_at]
    times = [(run[0].sent_at, end) for (is_lost, run), end in zip(runs, ends, strict=True) if is_lost]
    return [(began, end) for began, end in times if end - began >= MIN_OUTAGE_S]


def compute_availability(requests: Sequence[Request]) -> float:
    """The client's own figure, in percent."""
    sent = [request.sent_at for request in requests]
    outage_s = sum(end - began for began, end in list_outages(requests))
    return 100 * (1 - outage_s / (max(sent) - min(sent)))


def measure_delays(headlines: Sequence[Headline], messages: Sequence[Headline]) -> Iterator[tuple[Headline, float]]:
    """Yield each change of the state that has lasted for NOTIFY_S, and the time until it was the latest message."""
    changes = [next(run) for _, run in itertools.groupby(headlines, lambda headline: headline.state)]
    ends = [*(change.at for change in changes[1:]), float("inf")]
    for change, end in zip(changes, ends, strict=True):
        earlier = [message.state for message in messages if message.at <= change.at] or ["serving"]
        if end - change.at >= NOTIFY_S and earlier[-1] != change.state:
            later = (m.at for m in messages if m.at > change.at and m.state == change.state)
            yield change, next(later, float("inf")) - change.at


def count_copies(messages: Sequence[Headline]) -> Iterator[tuple[Headline, int]]:
    """Yield each message, and how often it has arrived in a row."""
    for _, run in itertools.groupby(messages, lambda message: (message.state, message.action)):
        first, *others = run
        yield first, 1 + len(others)


def list_missed_targets(week: Week) -> Iterator[str]:
    for step in week.steps:
        yield from (f"{step.name}: {problem}" for problem in step.problems)
        if lost := [r for r in list_lost_requests(week, step) if not has_lost_relay(r, step)]:
            after_s = lost[0].sent_at - (step.fault_at or step.began_at)
            yield f"{step.name}: {len(lost)} more requests lost; the first after {after_s:.1f} s: {lost[0].error}"
    if len(set(week.availability.values())) > 1:
        yield f"availability: the nodes differ: {week.availability}"
    yield from _list_missed_notifications(week)


def _is_between_targets(change: Headline, step: Step, headlines: Sequence[Headline]) -> bool:
    """Whether all replicas serve only until the rollout restarts the next one. No message is due for that."""
    later = (headline.state for headline in headlines if change.at < headline.at < step.ended_at)
    return step.has_rollout and change.state == "serving" and any(state != "serving" for state in later)


def _list_missed_notifications(week: Week) -> Iterator[str]:
    def locate(at: float) -> Step:
        return next((step for step in reversed(week.steps) if step.began_at <= at), week.steps[0])

    yield from (f"notification: {violation}" for violation in week.violations)
    for kind, messages in week.messages.items():
        for change, delay_s in measure_delays(week.headlines, messages):
            if delay_s > NOTIFY_S and not _is_between_targets(change, locate(change.at), week.headlines):
                yield f"{locate(change.at).name}: {kind} got {change.state} after {delay_s:.0f} s"
        for message, copies in count_copies(messages):
            if copies > (MAX_COPIES if locate(message.at).has_partition else 1):
                yield f"{locate(message.at).name}: {kind} got {message.state} {copies} times"
