"""The commands, options and files that the pages name exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.pages import FILE, ROOT, list_code_lines
from yrnode.cli.main import COMMANDS, create_parser

PAGES = sorted([*ROOT.glob("README*.md"), *(ROOT / "docs").rglob("*.md")])
_COMMAND = re.compile(r"(?:^|[\s(/&])(?<!docker exec )yrnode ([a-z][a-z-]*)((?: (?!&&)[^\n|#;&)]*)?)")
_OPTION = re.compile(r"(?:^| )\[?(--?[a-z][a-z-]*)")


def find_unknown_commands(text: str) -> list[str]:
    """The commands that do not exist, and the options that a command does not have."""
    unknown = []
    for line in list_code_lines(text):
        for name, rest in _COMMAND.findall(line):
            # Their arguments are not options of yrnode.
            if name in ("help", "etcdctl"):
                continue
            if name not in COMMANDS:
                unknown.append(f"yrnode {name}")
                continue
            known = {option for action in create_parser(name)._actions for option in action.option_strings}
            options = _OPTION.findall(rest.split(" -- ")[0])
            unknown += [f"yrnode {name} {option}" for option in options if option not in known]
    return unknown


# docs/reference/examples.md has events such as "yrnode ready".
@pytest.mark.parametrize("page", [page for page in PAGES if page.name != "examples.md"], ids=lambda p: p.name)
def test_commands_and_options_exist(page: Path) -> None:
    assert find_unknown_commands(page.read_text("utf-8")) == []


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_files_exist(page: Path) -> None:
    names = {name for line in list_code_lines(page.read_text("utf-8")) for name in FILE.findall(line)}
    assert [name for name in sorted(names) if not (ROOT / name).exists()] == []


def test_unknown_commands_and_options_are_detected() -> None:
    text = "`yrnode relode`, `yrnode status --wach`\n```bash\nx && yrnode drain --timeout 5m --soon  # --no\n```"
    assert find_unknown_commands(text) == ["yrnode relode", "yrnode status --wach", "yrnode drain --soon"]


def list_commands_by_section(page):
    programs = r"(yrnode|make|systemctl|journalctl|etcdctl|npu-smi|docker|curl|pip) "
    found = []
    for section in page.read_text("utf-8").split("\n## "):
        blocks = "".join(re.findall(r"```bash\n.*?```", section, re.DOTALL))
        inline = {line.strip() for line in list_code_lines(section) if re.match(programs, line)}
        found.append(([line.strip() for line in list_code_lines(blocks)], inline))
    return found


@pytest.mark.parametrize(
    "page", [p for p in PAGES if ".zh" in p.name and "errors" not in p.name], ids=lambda p: p.name
)
def test_both_languages_have_the_same_commands(page):
    english = page.with_name(f"{page.name.partition('.')[0]}.md")
    assert list_commands_by_section(page) == list_commands_by_section(english)
