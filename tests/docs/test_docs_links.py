"""Every relative link leads to an existing file and heading, and the READMEs lead to every page."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.support.pages import ROOT, list_anchors, list_links, list_pages
from tests.support.releases import LAST_RELEASE, VERSION_0_6_0, require_commit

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
    linked = {manual / link.partition("#")[0] for link in list_links((manual / "index.md").read_text())}
    assert linked | {manual / "index.md"} == {*manual.rglob("*.md"), manual / "../CHANGELOG.md"}


@pytest.mark.parametrize("commit", ["2ac813c2", "b66a8e4d", "75924cd1", VERSION_0_6_0, LAST_RELEASE])
def test_each_page_of_a_released_site_exists_or_is_redirected(commit):
    """The releases since 0.3.0 have a site. The build of the site checks the targets of the redirects."""
    require_commit(commit)
    files = subprocess.check_output(["git", "ls-tree", "-r", "--name-only", f"{commit}:docs"], cwd=ROOT, text=True)
    removed = {name for name in files.split() if name.endswith(".md") and not (ROOT / "docs" / name).exists()}
    plugins = YAML(typ="safe").load(ROOT / "mkdocs.yml")["plugins"]
    [redirects] = (plugin["redirects"]["redirect_maps"] for plugin in plugins if "redirects" in plugin)
    assert "index.md" in files.split()
    assert removed <= set(redirects)
