"""The generated parts of the reference pages are up to date and complete."""

from __future__ import annotations

import re

import pytest
import reference

from yrnode.model.cause import Reason
from yrnode.model.event import EventType
from yrnode.programs.health_checks import list_checks

PAGES = {page.name: page.read_text("utf-8") for page in sorted(reference.DOCS.glob("*.md"))}


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name: str) -> None:
    assert PAGES[name] == reference.update_page(PAGES[name]), "run: make docs"


def test_every_part_is_on_a_page() -> None:
    parts = {part for text in PAGES.values() for part in re.findall(r"<!-- ([a-z-]+): begin -->", text)}
    # docs/cluster_file.py and bench/outages write the others.
    assert parts == {*reference.PARTS, "tables", "outages"}


def test_every_check_is_listed() -> None:
    assert set(reference.list_checks()) == set(list_checks())


def test_every_event_and_reason_is_listed() -> None:
    events, reasons = ([item for item in reference.read_enum(enum) if item[1]] for enum in (EventType, Reason))
    assert [name for _, name, _ in events] == [event.name for event in EventType]
    assert [name for _, name, _ in reasons] == [reason.name for reason in Reason]
    assert all(comment for _, _, comment in reasons)


def test_an_outdated_page_is_detected() -> None:
    page = PAGES["how-it-decides.md"]
    outdated = page.replace("| `etcd.read` | 1 s |", "| `etcd.read` | 9 s |")
    assert outdated != page == reference.update_page(outdated)
