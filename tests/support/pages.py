"""Read the documentation: code, names of files, and links on a page."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FILE = re.compile(r"(?<![\w./-])((?:packaging|systemd|config|docs)/[\w./-]*\w)")
"""A file of the repository, as the pages name it."""
_CODE = re.compile(r"```[a-z]*\n(.*?)```|`([^`\n]+)`", re.DOTALL)
_BLOCK = re.compile(r"```.*?```", re.DOTALL)
_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def list_code_lines(text: str) -> Iterator[str]:
    """Each line of code, without comments."""
    for block, inline in _CODE.findall(text):
        yield from (line.split(" #", 1)[0] for line in (block or inline).splitlines())


def read_code_block(page: Path, heading: str, language: str) -> str:
    """The only block of this language in a section."""
    section = page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    (block,) = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    return block


def list_links(text: str) -> Iterator[str]:
    """The links to other pages and headings of the repository."""
    yield from (target for target in _LINK.findall(_BLOCK.sub("", text)) if "://" not in target)


def list_anchors(text: str) -> set[str]:
    """The anchors of the headings, as code hosting sites create them."""
    headings = re.findall(r"^#+ +(.+?) *$", _BLOCK.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def list_pages() -> list[Path]:
    """The manual, and the notes beside the code."""
    below = (
        page for top in ("docs", "yrnode", "bench", "packaging", "tests/tools") for page in (ROOT / top).rglob("*.md")
    )
    return sorted([*ROOT.glob("*.md"), *below])
