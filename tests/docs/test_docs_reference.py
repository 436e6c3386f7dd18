"""The generated parts of the reference pages are up to date and complete."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import cluster_file
import pytest
import reference

from yrnode.config import limits
from yrnode.config.cluster import Cluster
from yrnode.explain.incidents.advice import ADVICE
from yrnode.importer.shell import limits as script_limits
from yrnode.model.cause import Reason
from yrnode.model.event import EventType
from yrnode.programs.health_checks import list_checks

PAGES = {page.name: page.read_text("utf-8") for page in sorted(reference.DOCS.rglob("*.md"))}


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name: str) -> None:
    assert PAGES[name] == reference.update_page(PAGES[name]), "run: make docs"


def test_every_part_is_on_a_page() -> None:
    parts = {part for text in PAGES.values() for part in re.findall(r"<!-- ([a-z-]+): begin -->", text)}
    # docs/cluster_file.py writes the tables.
    assert parts == {*reference.PARTS, "tables"}


def test_every_check_is_listed() -> None:
    assert set(reference.list_checks()) == set(list_checks())


def test_every_event_and_reason_is_listed() -> None:
    events, reasons = ([item for item in reference.read_enum(enum) if item[1]] for enum in (EventType, Reason))
    assert [name for _, name, _ in events] == [event.name for event in EventType]
    assert [name for _, name, _ in reasons] == [reason.name for reason in Reason]
    assert all(comment for _, _, comment in reasons)


def test_an_outdated_page_is_detected() -> None:
    page = PAGES["checks.md"]
    outdated = page.replace("| `etcd.read` | 1 s |", "| `etcd.read` | 9 s |")
    assert outdated != page == reference.update_page(outdated)


# docs/reference/status.md has the condition of each problem.


WITHOUT_CONDITION = {
    Reason.NOT_ANSWERING,
    Reason.ASLEEP,
    Reason.WRONG_ANSWERS,
    Reason.HOST_FAULT,
    Reason.LOGGED_ERROR,
    Reason.NOTIFY_FAILED,
    Reason.DEPLOYING,
    Reason.DEPLOY_UNFINISHED,
}
"""The problems that the table leaves out."""


def test_a_new_problem_has_a_row_with_a_condition() -> None:
    reasons = list(Reason)
    problems = set(reasons[reasons.index(Reason.NOT_ANSWERING) :])
    listed = {reason for reason, row in ADVICE.items() if row.condition}
    assert problems - listed == WITHOUT_CONDITION


def test_a_changed_condition_makes_the_page_outdated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ADVICE, Reason.OVERLOAD, replace(ADVICE[Reason.OVERLOAD], condition="it rains"))
    assert "| `overload` | it rains |" in reference.update_page(PAGES["status.md"])


# docs/reference/hosts.md has every limit of the code.


PAGE = Path(__file__).parents[2] / "docs" / "reference/hosts.md"


@pytest.mark.parametrize(("module", "title"), [(limits, "The cluster file"), (script_limits, "Start scripts")])
def test_each_limit_is_in_its_section(module: ModuleType, title: str) -> None:
    section = PAGE.read_text().partition(f"### {title}\n")[2].partition("\n#")[0]
    written = {*re.findall(r"\d+(?:,\d{3})*", section), *re.findall(r"\d+ [KM]B", section)}
    values = {name: int(value) for name, value in vars(module).items() if name.startswith("MAX_")}
    assert values
    assert not [name for name, value in values.items() if not written & {f"{value:,}", limits.format_length(value)}]


# docs/reference/cluster-file.md has every key of the schema.


def test_the_page_of_the_cluster_file_is_up_to_date() -> None:
    text = cluster_file.PAGE.read_text("utf-8")
    assert text == cluster_file.update_page(text), "run: make docs"


def test_every_key_has_a_row_and_a_meaning() -> None:
    schema = Cluster.model_json_schema()
    rows = [line for line in cluster_file.format_tables(schema).splitlines() if line.startswith("| `")]
    keys = [key for model in (schema, *schema["$defs"].values()) for key in model.get("properties", ())]
    assert {row.split("`")[1] for row in rows} == set(keys)
    assert not [row for row in rows if row.split(" | ")[-1].strip(" |") == ""]


def test_a_changed_default_changes_the_page() -> None:
    schema = Cluster.model_json_schema()
    schema["$defs"]["Etcd"]["properties"]["client_port"]["default"] = 2378
    assert cluster_file.format_tables(schema) != cluster_file.format_tables()
