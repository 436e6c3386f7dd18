"""Every relative link leads to an existing file and heading, and the READMEs lead to every page."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pages import ROOT, list_anchors, list_links, list_pages

PAGES = list_pages()


def find_broken_links(page: Path, text: str) -> list[str]:
    broken = []
    for link in list_links(text):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in list_anchors(target.read_text("utf-8"))):
            broken.append(link)
    return broken


@pytest.mark.parametrize("page", PAGES, ids=lambda p: str(p.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path) -> None:
    assert find_broken_links(page, page.read_text("utf-8")) == []


def test_broken_links_are_detected() -> None:
    text = "[a](docs/none.md) [b](README.md#no-such-heading) [c](README.md#documentation) [d](https://a.b/c)"
    assert find_broken_links(ROOT / "page.md", text) == ["docs/none.md", "README.md#no-such-heading"]


def test_every_page_is_reached_from_a_readme() -> None:
    reached: set[Path] = set()
    pending = {ROOT / "README.md", ROOT / "README.zh-CN.md"}
    while pending:
        page = pending.pop()
        reached.add(page)
        links = {(page.parent / link.partition("#")[0]).resolve() for link in list_links(page.read_text("utf-8"))}
        pending |= {link for link in links if link.suffix == ".md" and link.exists()} - reached
    assert set(PAGES) <= reached


def test_the_index_has_every_page_of_the_manual():
    manual = ROOT / "docs"
    assert {manual / link for link in ("index.md", *list_links((manual / "index.md").read_text()))} == set(
        manual.rglob("*.md")
    )
