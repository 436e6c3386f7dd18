"""Every source file and folder that a page names exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.pages import ROOT, list_code_lines, list_pages

PAGES = list_pages()
TOPS = (ROOT, ROOT / "yrnode", ROOT / "tests", ROOT / "yrnode/deploy")
"""A path with several parts begins in one of these."""
NAMES = {path.name for top in ("yrnode", "tests", "bench", "docs") for path in (ROOT / top).rglob("*")}
NOT_SOURCE = (
    "load_balance_proxy_server_example.py",
    "proxy.py",
    "teams.py",
    "dist/",
    "format-1/",
    "state_dir/",
    "yrnode/cluster_files/",
)
"""Beginnings of the names of other projects' scripts, and of what a build or a daemon creates."""
_PATH = re.compile(r"(?<![^\s(])\w[\w./<>*-]*(?:\.py|\.js|/)(?![^\s,:)])")
_PLACEHOLDER = re.compile(r"<\w+>")


def exists(name: str) -> bool:
    pattern = _PLACEHOLDER.sub("*", name).rstrip("/")
    return pattern in NAMES or any(next(top.glob(pattern), None) for top in TOPS)


def find_missing_paths(text: str) -> list[str]:
    names = {name for line in list_code_lines(text) for name in _PATH.findall(line)}
    return sorted(name for name in names if not name.startswith(NOT_SOURCE) and not exists(name))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_named_source_file_exists(page: Path) -> None:
    assert find_missing_paths(page.read_text("utf-8")) == []


def test_missing_paths_are_detected() -> None:
    present = "`model/snapshot.py`, `yrnode/model/`, `snapshot.py`, `programs/<program>/`, `/etc/yrnode/`"
    missing = "`node/snapshot.py`, `no_such_file.py`\n```bash\npytest tests/nowhere/ -k restart\n```"
    assert find_missing_paths(f"{present} {missing}") == ["no_such_file.py", "node/snapshot.py", "tests/nowhere/"]
