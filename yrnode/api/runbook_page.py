"""The runbook as a web page. It is rendered in a thread, because that reads files and imports modules."""

import functools
import re

from yrnode.api.runbook import make_anchor, read_runbook

CONTENT_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
_STYLE = (
    ":root {color-scheme: light dark} body {font: 15px/1.5 system-ui, sans-serif; max-width: 56rem; margin: auto;"
    "padding: 1rem} table {border-collapse: collapse} td, th {border: 1px solid #8886; padding: .3rem .6rem}"
    "code, pre {background: #8882} pre {overflow: auto} pre code {background: none} :target {background: #fc04}"
)


@functools.cache
def render_runbook(language: str) -> str:
    from markdown_it import MarkdownIt

    body = MarkdownIt("js-default").render(read_runbook(language))
    body = re.sub("<h2>(.*)</h2>", lambda found: f'<h2 id="{make_anchor(found[1])}">{found[1]}</h2>', body)
    head = f'<meta name="viewport" content="width=device-width"><title>yrnode</title><style>{_STYLE}</style>'
    return f'<!doctype html><html lang="{language}">{head}{body}</html>'
