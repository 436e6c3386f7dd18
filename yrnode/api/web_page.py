"""Render the web page: a snapshot that can be read without scripts, and the script that keeps it up to date."""

from __future__ import annotations

import base64
import functools
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yrnode.api.cards import CardWriter, select_lines
from yrnode.api.chinese_cards import ChineseCardWriter
from yrnode.api.runbook import make_anchor
from yrnode.api.timestamps import format_timestamp
from yrnode.explain.incidents import chinese
from yrnode.model.event import Event, EventType
from yrnode.model.grouping import group_pairs
from yrnode.model.message import Language, localize
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.cards import CardJson, CardLineJson
    from yrnode.interface.incidents import IncidentFactsJson
    from yrnode.interface.status import PageStatusJson, StatusJson

Row = Mapping[str, Any]
INITIAL_EVENTS = 60
MAX_LISTED_NODES = 8
MAX_PAST_INCIDENTS = 20

_WEB = Path(__file__).parent / "web"
_SCRIPTS = (
    "words.js",
    "dom.js",
    "draw.js",
    "cards.js",
    "cluster.js",
    "npus.js",
    "availability.js",
    "traffic.js",
    "live.js",
)
_WRITERS = {"en": CardWriter(for_page=True), "zh": ChineseCardWriter(for_page=True)}
_TIME_KEYS = ("since", "began_at")
_MAX_UNWRAPPED_LENGTH = 40
_LEVELS = {
    **dict.fromkeys(("serving", "ready", "up", "ok", "closed"), "good"),
    **dict.fromkeys(("reduced", "restarting", "recovering", "unhealthy", "open"), "warn"),
    **dict.fromkeys(("not-serving", "failed", "fail", "unreachable", "absent", "fenced"), "bad"),
}


def load_assets() -> None:
    """Read the files of the page, so that no request has to."""
    for name in ("page.html", "page.css", *_SCRIPTS):
        _read_asset(name)


@functools.cache
def _read_asset(name: str) -> str:
    return (_WEB / name).read_text(encoding="utf-8")


@functools.cache
def _build_script() -> str:
    tables = {
        "PHRASES": {event_type.value: event_type.phrase for event_type in EventType},
        "WORDS_ZH": chinese.WORDS_ZH,
    }
    constants = "".join(f"const {name} = {json.dumps(t, ensure_ascii=False)};\n" for name, t in tables.items())
    scripts = "".join(map(_read_asset, _SCRIPTS))
    return f'(() => {{\n"use strict";\n{constants}{scripts}}})();'


@functools.cache
def build_content_policy() -> str:
    """Return the Content-Security-Policy: only the page's own style, script and server are allowed."""
    return (
        f"default-src 'none'; script-src '{_hash(_build_script())}'; style-src '{_hash(_read_asset('page.css'))}'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()


def build_page_status(status: StatusJson, language: Language) -> PageStatusJson:
    """Return the status with its messages in one language, and its cards in each."""
    localized: StatusJson = localize(status, language)
    return {**localized, "cards": {name: _list_cards(status, writer) for name, writer in _WRITERS.items()}}


def write_history_card(incident: IncidentFactsJson) -> dict[str, CardJson]:
    """Write an incident's entry of the history in each language."""
    return {language: writer.write_history_entry(incident) for language, writer in _WRITERS.items()}


def _list_cards(status: StatusJson, writer: CardWriter) -> list[CardJson]:
    return [
        *writer.list_findings(status["incidents"], status["problems"]),
        *(writer.write_repetition(repetition, status["at"]) for repetition in status["repetitions"]),
        *writer.list_notices(status["config"]["notices"]),
    ]


def render_page(status: StatusJson, incidents: Sequence[IncidentFactsJson], events: Sequence[Event]) -> str:
    """Render the page with the status, the history of incidents and the latest events, oldest first."""
    parts = {
        "title": escape(f"{status['cluster']} · {status['node']}"),
        "style": _read_asset("page.css"),
        "script": _build_script(),
        "snapshot": _render_snapshot(status, incidents, events),
    }
    # In one pass, so that placeholders in the daemon's texts are not replaced.
    return re.sub(r"\{\{(\w+)\}\}", lambda placeholder: parts[placeholder[1]], _read_asset("page.html"))


def _render_snapshot(status: StatusJson, incidents: Sequence[IncidentFactsJson], events: Sequence[Event]) -> str:
    headline = status["service"]
    components = status["components"]
    checks = {f"{name} {check}": result for name, c in components.items() for check, result in c["checks"].items()}
    history = {
        i["name"]: {**i, "duration": None if i["state"] == "unknown" else format_time_span(i["duration_s"])}
        for i in incidents[:MAX_PAST_INCIDENTS]
    }
    lines = (
        f'<div class="card head {"wait" if headline["is_planned"] else _LEVELS.get(headline["state"], "wait")}">',
        f'<p class="title"><strong>{escape(headline["headline"])}</strong></p></div>',
        f'<p class="soft">as of {_format_time(status["at"])}, yrnode {escape(status["version"])}</p>',
        *map(_render_card, _list_cards(status, _WRITERS["en"])),
        *(f"<p>{escape(point['text'])}; {escape(point['cure'])}</p>" for point in status["single_points"]),
        _render_table("Groups", status["cluster_groups"], "state", "generation", "revision", "incident"),
        _render_table("Nodes", _group_nodes(status["nodes"]), "state", "phases", "problems"),
        _render_table("Components of this node", components, "state", "since", "pid", "restarts", "reason"),
        _render_table("History", history, "state", "began_at", "duration", "cause") if history else "",
        _render_table("Checks", checks, "status", "detail"),
        "<section><h2>Events</h2>",
        *map(_render_event, reversed(events)),
        "</section>",
    )
    return "".join(lines)


def _format_time(timestamp: str) -> str:
    return f"{timestamp[:19].replace('T', ' ')} UTC"


def _render_event(event: Event) -> str:
    time = _format_time(format_timestamp(event.at))
    return f'<p class="event"><time>{time}</time> {escape(event.format_line())}</p>'


def _render_card(card: CardJson) -> str:
    title = f"{card['name']}: {card['title']}" if card["kind"] == "incident" else card["title"]
    texts = [line["text"] for line in select_lines(card, "detail")]
    if patterns := select_lines(card, "pattern"):
        texts += [f"{line['label']} since {_format_value(line)}: {line['text']}" for line in patterns]
    else:
        facts = select_lines(card, "since", "fact")
        texts.append("; ".join(f"{line['label']} {_format_value(line)}" for line in facts))
    for line in select_lines(card, "field"):
        texts += [f"{line['label']}: {line['text']}", *line["details"]]
    texts += [line["text"] for line in select_lines(card, "estimate", "more")]
    advice = "".join(map(_render_advice, select_lines(card, "advice", "commands", "runbook")))
    parts = (
        f'<div class="card {card["level"]}"><h3>{escape(title)}</h3>',
        *(f"<p>{escape(text)}</p>" for text in texts if text),
        f'<div class="advice">{advice}</div>' if select_lines(card, "advice") else advice,
    )
    return f"{''.join(parts)}</div>"


def _format_value(line: CardLineJson) -> str:
    return _format_time(line["at"]) if line["at"] else line["text"]


def _render_advice(line: CardLineJson) -> str:
    label = escape(line["label"])
    text = escape(line["text"])
    if line["role"] == "runbook":
        text = f'<a href="runbook#{make_anchor(line["text"])}">{text}</a>'
    if line["role"] != "commands":
        return f'<p class="soft">{label}: {text}</p>' if label else f"<p>{text}</p>"
    place = f'<p class="soft">only on {label}:</p>' if label else ""
    return place + "".join(f"<code>{escape(command)}</code>" for command in line["details"])


def _group_nodes(nodes: Mapping[str, Row]) -> Mapping[str, Row]:
    """Merge the rows of equal nodes in a large cluster. Only the largest row does not name them."""
    if len(nodes) <= MAX_LISTED_NODES:
        return nodes
    rows = group_pairs((repr(node), name) for name, node in nodes.items())
    *rare, rest = sorted(rows.values(), key=len)
    return {" ".join(names): nodes[names[0]] for names in rare} | {f"{len(rest)} nodes": nodes[rest[0]]}


def _render_table(title: str, rows: Mapping[str, Row], state: str, *keys: str) -> str:
    """Render a titled HTML table. `rows`: by name. `state` and `keys`: the columns after the name."""
    head = "".join(f'<th scope="col">{key.replace("_", " ")}</th>' for key in ("name", state, *keys))
    body = ""
    for name, row in rows.items():
        cells = "".join(_render_cell(_format_time(row[key]) if key in _TIME_KEYS else row[key]) for key in keys)
        body += f"<tr>{_render_cell(name)}<td>{_render_state(row[state])}</td>{cells}</tr>"
    return f'<section><h2>{title}</h2><div class="wide"><table><tr>{head}</tr>{body}</table></div></section>'


def _render_cell(value: object) -> str:
    if isinstance(value, dict):
        value = [f"{name}: {item}" for name, item in value.items()]
    text = ", ".join(value) if isinstance(value, list) else "" if value is None else str(value)
    tag = '<td class="text">' if len(text) > _MAX_UNWRAPPED_LENGTH else "<td>"
    return f"{tag}{escape(text)}</td>"


def _render_state(state: str) -> str:
    return f'<span class="{_LEVELS.get(state, "wait")}">{escape(state)}</span>'
