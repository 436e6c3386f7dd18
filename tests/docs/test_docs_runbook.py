"""The runbook has a section for every alert and every advice."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support.pages import ROOT, list_anchors
from tests.support.releases import FORMAT_1, FORMAT_2, LAST_RELEASE, require_commit
from yrnode.api.runbook import find_section, make_anchor, render_runbook
from yrnode.explain.incidents.advice import ADVICE, CANNOT_START, GENERAL_SECTION, VARIANTS, AdviceTemplate
from yrnode.explain.incidents.repetition_advice import PATTERN_ADVICE
from yrnode.model.message import to_chinese

RUNBOOK = (ROOT / "docs/runbook.md").read_text("utf-8")
TEMPLATES = (
    *ADVICE.values(),
    *VARIANTS.values(),
    *PATTERN_ADVICE.values(),
    CANNOT_START,
    AdviceTemplate(True, "", GENERAL_SECTION),
)
ALERTS = (ROOT / "packaging/prometheus/alerts.yaml").read_text("utf-8")


def test_every_alert_has_a_section_and_every_section_an_alert() -> None:
    sections = re.findall(r"^## (Yrnode\w+)$", RUNBOOK, re.MULTILINE)
    assert sorted(sections) == sorted(re.findall(r"^ *- alert: (\w+)", ALERTS, re.MULTILINE))


@pytest.mark.parametrize("advice", TEMPLATES, ids=lambda advice: advice.runbook.heading)
def test_the_section_of_an_advice_exists_and_has_its_commands(advice: AdviceTemplate) -> None:
    section = RUNBOOK.partition(f"\n## {advice.runbook.heading}\n")[2].partition("\n#")[0]
    assert section
    if advice.runbook != GENERAL_SECTION:
        assert [command for command in advice.commands if command.partition(" {")[0] not in section] == []


def test_the_chinese_runbook_has_every_heading_that_an_alert_or_an_advice_names() -> None:
    chinese = (ROOT / "docs/runbook.zh.md").read_text("utf-8")
    headings = {*re.findall(r"- alert: (\w+)", ALERTS), *(advice.runbook.heading for advice in TEMPLATES)}
    assert [name for name in headings if f"## {name}\n" not in chinese and f"runbook: {name}`" not in chinese] == []


def test_every_section_says_what_the_alert_means_where_to_look_and_what_to_do() -> None:
    sections = re.findall(r"^## (Yrnode\w+)\n(.*?)(?=^#)", RUNBOOK, re.MULTILINE | re.DOTALL)
    assert sections
    for name, text in sections:
        parts = [part for part in ("**Means:**", "**Look:**", "**Do:**") if part not in text]
        assert parts == [], name


@pytest.mark.parametrize("heading", sorted({advice.runbook.title for advice in TEMPLATES}))
def test_the_terminal_and_the_page_open_the_section_of_an_advice(heading):
    for language, text in {"en": heading, "zh": to_chinese(heading)}.items():
        assert find_section(make_anchor(text)).startswith(text)
        assert f'<h2 id="{make_anchor(text)}">' in render_runbook(language)


def test_a_section_has_one_chinese_heading():
    sections = {advice.runbook for advice in TEMPLATES}
    assert len(sections) == len({section.heading for section in sections})


@pytest.mark.parametrize("commit", [FORMAT_1, FORMAT_2, LAST_RELEASE])
def test_the_links_of_earlier_alerts_lead_to_a_section(commit):
    require_commit(commit)
    argv = ["git", "grep", "-oh", "docs/runbook.md#[a-z]*", commit, "--", "*alerts.yaml"]
    links = subprocess.check_output(argv, cwd=ROOT, text=True).split()
    assert {link.partition("#")[2] for link in links} <= list_anchors(RUNBOOK) | set(
        re.findall('<a id="(.*)">', RUNBOOK)
    )


@pytest.mark.parametrize("page", ["docs/runbook.md", "docs/runbook.zh.md"])
def test_the_sections_that_cards_of_the_last_release_link_to_exist(page):
    require_commit(LAST_RELEASE)
    released = subprocess.check_output(["git", "show", f"{LAST_RELEASE}:{page}"], cwd=ROOT, encoding="utf-8")
    anchors = set(map(make_anchor, re.findall(r"^## (.*)", released, re.MULTILINE)))
    assert anchors
    # `deploy` upgrades no cluster that has this problem.
    solved = {"the-router-has-no-relay", "路由前没有中继"}
    assert anchors - solved - list_anchors((ROOT / page).read_text("utf-8")) == set()
