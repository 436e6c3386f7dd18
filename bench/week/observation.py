"""Read what yrnode has reported in the week: its headlines, its messages and its availability."""

from __future__ import annotations

from datetime import datetime, timezone

from bench.week.record import Headline, Step, Week
from bench.week.site import Site
from tests.support.webhook_receiver import KINDS
from yrnode.explain.incidents.headline import ServingState

_TITLES = {state.name.replace("_", " "): state.value for state in ServingState}


def _read_state(headline: str) -> str:
    return next(state for title, state in _TITLES.items() if headline.startswith(title))


def read_headlines(site: Site, step: Step) -> list[Headline]:
    """Return the changes during a step, as the first node has shown them that was in contact all the time."""
    witness = next((node for node in site.powered if node not in step.away), None)
    events = site[witness].find_events("headline-changed") if witness else []
    return [Headline(e["at"], _read_state(e["message"])) for e in events if step.began_at <= e["at"] < step.ended_at]


def read_messages(site: Site, week: Week) -> None:
    """Each text begins with `cluster NAME: ` and the headline."""
    for kind in KINDS:
        week.messages[kind] = [
            Headline(m.at, _read_state(m.headline.partition(": ")[2]), _read_action(m.text))
            for m in site.receiver.list_messages(kind)
        ]
    week.violations = [f"{found.kind}: {found.error}" for found in site.receiver.list_violations()]


def _read_action(text: str) -> str:
    return "; ".join(line for line in text.splitlines() if line.startswith("action needed"))


def read_availability(site: Site, week: Week) -> None:
    sent = [request.sent_at for request in week.requests]
    since, until = (datetime.fromtimestamp(at, timezone.utc).isoformat() for at in (min(sent), max(sent)))
    window = ("availability", "--since", since, "--until", until)
    site.run(site.powered[0], *window)
    week.availability = {node: site.read_json(node, *window)["percent"] for node in site.powered}
