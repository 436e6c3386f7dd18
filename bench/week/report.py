"""Format the record of a week."""

from __future__ import annotations

from bench.week import evaluation
from bench.week.record import Outcome, Step, Week


def format_step(week: Week, step: Step) -> str:
    lost = evaluation.list_lost_requests(week, step)
    failed = sum(request.outcome is Outcome.FAILED for request in lost)
    last = f"{max(r.sent_at for r in lost) - step.fault_at:.1f} s" if lost and step.fault_at else ""
    slowest_s = evaluation.measure_slowest_answer(week, step)
    pause_s = max((r.pause_s for r in week.requests if step.began_at <= r.ended_at < step.ended_at), default=0.0)
    notes = [*step.notes, *([f"a stream paused for {pause_s:.1f} s"] if pause_s > 1 else [])]
    return f"| {step.name} | {failed} | {len(lost) - failed} | {last} | {slowest_s:.0f} s | {'; '.join(notes)} |"


def format_report(week: Week) -> str:
    lost = sum(request.is_lost for request in week.requests)
    outages = evaluation.list_outages(week.requests)
    outage_s = sum(end - began for began, end in outages)
    figures = ", ".join(f"{figure:.2f} %" for figure in sorted(set(week.availability.values())))
    delays = [s for found in week.messages.values() for _, s in evaluation.measure_delays(week.headlines, found)]
    counts = ", ".join(f"{kind} {len(found)}" for kind, found in week.messages.items())
    lines = [
        "| step | failed | cut | last lost request, after the fault | slowest answer | |",
        "|---|---|---|---|---|---|",
        *(format_step(week, step) for step in week.steps),
        "",
        f"requests: {lost} of {len(week.requests)} lost; {len(outages)} outages of {outage_s:.1f} s in sum",
        f"availability: the client {evaluation.compute_availability(week.requests):.2f} %, yrnode {figures}",
        f"messages: {counts}; the slowest {max(delays, default=0):.1f} s after the headline",
    ]
    return "\n".join([*lines, *(f"MISSED {target}" for target in evaluation.list_missed_targets(week))])
