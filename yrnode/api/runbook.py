"""The runbook that this installation has, for the terminal and the web page."""

import re

from yrnode.util.shipped import find_shipped

FILES = {"en": "docs/runbook.md", "zh": "docs/runbook.zh.md"}


def make_anchor(heading: str) -> str:
    """Turn a heading into its anchor, as code hosting sites do."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def read_runbook(language: str) -> str:
    """Return Markdown. The other pages of the manual may be absent, so they are only named."""
    text = re.sub(r"<a id=.*\n", "", find_shipped(FILES[language]).read_text("utf-8"))
    return re.sub(r"\[([^\]]+)\]\(([^)#]+)[^)]*\)", r"\1 (docs/\2)", text)


def find_section(heading: str) -> str:
    """Return the section with this heading or anchor, in either language, or an empty string."""
    sections = (section for language in FILES for section in read_runbook(language).split("\n## ")[1:])
    return next((s for s in sections if make_anchor(s.partition("\n")[0]) == make_anchor(heading)), "")
