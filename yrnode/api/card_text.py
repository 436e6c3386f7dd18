"""Lay out cards as English text, for the terminal and for notifications.

serve/2  rank/serve/1 on b exited with code 1
         began at 06:26:00, 12 s ago; affects serve; expected ready in about 3 min
         no action needed: it restarts by itself; its log is on b
         command: yrnode logs rank/serve/1
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from yrnode.api.cards import select_lines
from yrnode.api.runbook import make_anchor
from yrnode.api.timestamps import format_age, format_local_time
from yrnode.model.text import sanitize_text

if TYPE_CHECKING:
    from yrnode.interface.cards import CardJson, CardLineJson


def format_cards(cards: Iterable[CardJson], now: str) -> list[str]:
    return [line for card in cards for line in format_block(card["name"], list_card_lines(card, now))]


def format_block(title: str, lines: Iterable[str]) -> list[str]:
    """Return an empty line, then the lines beside the title. Nothing if there are none."""
    block = [sanitize_text(f"  {'' if i else title:<{max(len(title), 7)}}  {line}") for i, line in enumerate(lines)]
    return ["", *block] if block else []


def list_card_lines(card: CardJson, now: str) -> Iterator[str]:
    details = [line["text"] for line in select_lines(card, "detail")]
    facts = [format_line(line, now) for line in select_lines(card, "since", "fact", "estimate")]
    yield card["title"]
    if card["kind"] == "incident":
        yield "; ".join(facts)
        yield from [f"detail: {'; '.join(details)}"] if details else ()
    else:
        yield from ["; ".join(facts + details)] if facts else details
    for line in select_lines(card, "pattern", "field", "advice", "commands", "runbook", "more"):
        if line["role"] == "commands":
            label = f"on {line['label']}" if line["label"] else "command"
            yield from (f"{label}: {command}" for command in line["details"])
        else:
            unseen = [detail for detail in line["details"] if detail not in details]
            details += unseen
            yield format_line({**line, "details": unseen}, now)


def format_line(line: CardLineJson, now: str) -> str:
    label = line["label"]
    text = line["text"] + "".join(f" ({detail})" for detail in line["details"])
    if at := line["at"]:
        time = format_local_time(at, now)
        return f"{label} since {time}: {text}" if text else f"{label} {time}, {format_age(at, now)} ago"
    if line["role"] == "fact":
        return f"{label} {text}"
    if line["role"] == "runbook":
        return f"{label}: {text} (yrnode help {make_anchor(text)})"
    return f"{label}: {text}" if line["role"] == "field" else text
