"""Hooks of mkdocs: the anchors of plain Markdown, the change log, and a search that works offline and in Chinese."""

import shutil
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

from yrnode.api.runbook import make_anchor

CHANGE_LOG = Path(__file__).parents[2] / "CHANGELOG.md"


def on_config(config: Any) -> None:
    config.mdx_configs["toc"] = {"slugify": lambda heading, _: make_anchor(heading)}


def on_files(files: Files, config: Any) -> None:
    """Add the change log, which lies one folder above the manual, as a page at the top of the site."""
    text = CHANGE_LOG.read_text("utf-8").replace("](docs/", "](")
    files.append(File.generated(config, CHANGE_LOG.name, content=text))


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Make the links to the change log lead to its page."""
    return markdown.replace(f"../{CHANGE_LOG.name}", CHANGE_LOG.name)


def on_post_build(config: Any) -> None:
    """The built-in search needs a server for its worker and its index, and spaces between words."""
    directory = Path(config.site_dir, "search")
    index = (directory / "search_index.json").read_text("utf-8")
    shutil.rmtree(directory)
    directory.mkdir()
    script = Path(__file__).with_name("search.js").read_text("utf-8")
    (directory / "main.js").write_text(f"const INDEX = {index};\n{script}", "utf-8")
