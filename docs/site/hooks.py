"""Hooks of mkdocs: the anchors of plain Markdown, and a search that works from a directory and in Chinese."""

import shutil
from pathlib import Path
from typing import Any

from yrnode.api.runbook import make_anchor


def on_config(config: Any) -> None:
    config.mdx_configs["toc"] = {"slugify": lambda heading, _: make_anchor(heading)}


def on_post_build(config: Any) -> None:
    """The built-in search needs a server for its worker and its index, and spaces between words."""
    directory = Path(config.site_dir, "search")
    index = (directory / "search_index.json").read_text("utf-8")
    shutil.rmtree(directory)
    directory.mkdir()
    script = Path(__file__).with_name("search.js").read_text("utf-8")
    (directory / "main.js").write_text(f"const INDEX = {index};\n{script}", "utf-8")
