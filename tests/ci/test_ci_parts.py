"""Every test has a part of CI, and `make test-all` continues where it has stopped."""

import re
import subprocess
import sys

import pytest

from tests.ci.parts import CORE, NEWEST, PARTS, ROTATION, RUNS, WITH_STORE, Traits, find_run
from tests.ci.plugin import RUN_OF_TEST
from tests.ci.results import read_results
from tests.support.pages import ROOT


def test_every_test_is_in_the_core_or_in_a_part(request):
    runs = request.config.stash[RUN_OF_TEST]
    assert request.node.nodeid.partition("@")[0] in runs
    assert [test for test, run in runs.items() if run is None] == []


@pytest.mark.parametrize(
    ("path", "marks", "release", "part"),
    [
        ("new/test_x.py", "", NEWEST, CORE),
        ("new/test_x.py", "long", NEWEST, "stacks-"),
        ("health/test_x.py", "long", NEWEST, "health"),
        ("health/test_x.py", "long core", NEWEST, CORE),
        ("health/test_x.py", "long core slow", NEWEST, "slow-"),
        ("ascend/test_x.py", "ascend core", NEWEST, CORE),
        ("ascend/test_x.py", "ascend ci", WITH_STORE[-1], f"ascend-{WITH_STORE[-1]}"),
        ("ascend/test_x.py", "ascend ci_store", WITH_STORE[-1], "lab"),
    ],
)
def test_marks_and_folder_decide(path, marks, release, part):
    assert RUNS[find_run(Traits(path, frozenset(marks.split()), release))].part.startswith(part)


def test_the_parts_and_their_targets_exist():
    assert set(ROTATION) <= set(PARTS)
    assert {run.target for run in RUNS} <= set(
        re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    )


TESTS = """
import pathlib, pytest

@pytest.fixture
def broken_end():
    yield
    assert pathlib.Path("mended").exists()

def test_passes():
    pathlib.Path("ran").touch(exist_ok=False)

def test_fails_at_its_end(broken_end):
    pass

def test_skips():
    pytest.skip("no such program")

def test_interrupted():
    if not pathlib.Path("mended").exists():
        raise KeyboardInterrupt
"""


def test_a_second_run_leaves_out_what_has_passed(tmp_path):
    def run():
        command = [sys.executable, "-m", "pytest", "-p", "tests.ci.plugin", "--ci-results=results"]
        env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, timeout=100, check=False)
        return [(each.outcome, each.reason) for each in read_results(tmp_path / "results")]

    (tmp_path / "test_x.py").write_text(TESTS)
    passed, skipped = ("passed", ""), ("skipped", "Skipped: no such program")
    assert run() == [passed, ("failed", ""), skipped]
    (tmp_path / "mended").touch()
    with (tmp_path / "results").open("a") as results:
        results.write('\n["cut off')
    assert run() == [passed, passed, skipped, passed]
