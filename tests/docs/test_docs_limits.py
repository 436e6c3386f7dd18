"""docs/limits.md has every limit of the code."""

import re
from pathlib import Path
from types import ModuleType

import pytest

from yrnode.config import limits
from yrnode.extras.importer.shell import limits as script_limits

PAGE = Path(__file__).parents[2] / "docs" / "limits.md"


@pytest.mark.parametrize(("module", "title"), [(limits, "The cluster file"), (script_limits, "Start scripts")])
def test_each_limit_is_in_its_section(module: ModuleType, title: str) -> None:
    section = PAGE.read_text().partition(f"### {title}\n")[2].partition("\n#")[0]
    written = {*re.findall(r"\d+(?:,\d{3})*", section), *re.findall(r"\d+ [KM]B", section)}
    values = {name: int(value) for name, value in vars(module).items() if name.startswith("MAX_")}
    assert values
    assert not [name for name, value in values.items() if not written & {f"{value:,}", limits.format_length(value)}]
