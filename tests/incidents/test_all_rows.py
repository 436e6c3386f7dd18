"""The tables of docs/reference/failures.md and the tests of this directory agree."""

import importlib
import re
from pathlib import Path

HERE = Path(__file__).parent


def test_each_documented_failure_has_a_test() -> None:
    tables = re.findall(
        r"^\| failure \|.*\n.*\n((?:\|.*\n)+)", (HERE.parents[1] / "docs/reference/failures.md").read_text(), re.M
    )
    documented = {line.split("|")[1].strip() for table in tables for line in table.splitlines()}
    modules = [importlib.import_module(f"tests.incidents.{path.stem}") for path in HERE.glob("test_*.py")]
    assert documented == {
        test.failure for module in modules for test in vars(module).values() if hasattr(test, "failure")
    }
