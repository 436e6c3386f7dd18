"""The runbook that this installation has, for the terminal and the web page."""

import functools
import re

from yrnode.util.shipped import find_shipped

FILES = {"en": "docs/runbook.md", "zh": "docs/runbook.zh.md"}
CONTENT_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
_STYLE = (
    ":root {color-scheme: light dark} body {font: 15px/1.5 system-ui, sans-serif; max-width: 56rem; margin: auto;"
    "padding: 1rem; overflow-wrap: anywhere}"
    "table {border-collapse: collapse} td, th {border: 1px solid #8886; padding: .3rem .6rem}"
    "code, pre {background: #8882} pre {overflow: auto} pre code {background: none} :target {background: #fc04}"
)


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


@functools.cache
def render_runbook(language: str) -> str:
    """Return the runbook as a web page. Call it in a thread, because it reads files and imports modules."""
    from markdown_it import MarkdownIt

    body = MarkdownIt("js-default").render(read_runbook(language))
    body = re.sub("<h2>(.*)</h2>", lambda found: f'<h2 id="{make_anchor(found[1])}">{found[1]}</h2>', body)
    head = f'<meta name="viewport" content="width=device-width"><title>yrnode</title><style>{_STYLE}</style>'
    return f'<!doctype html><html lang="{language}">{head}{body}</html>'
