"""The tests of a file share a stack, until one fails or needs another."""

import subprocess
import sys

from tests.support.pages import ROOT
from tests.support.waiting import scale

TESTS = """
from unittest.mock import Mock
from tests.support.shared_stack import shared_stack

def run(name):
    print(f"\\n> start {name}")
    yield Mock()
    print(f"\\n> end {name}")

@shared_stack
def small():
    yield from run("small")

@shared_stack
def large(tmp_path_factory):
    yield from run("large")

def test_first(small): small.wait_ready.assert_called_once()
def test_second(small): assert small.wait_ready.call_count == 2
def test_fails(small): assert False
def test_after_the_failure(small): small.wait_ready.assert_called_once()
def test_other(large): large.wait_ready.side_effect = AssertionError
def test_finds_it_broken(large): pass
def test_after_the_broken_one(large): pass
"""


def test_when_a_stack_starts_and_ends(tmp_path):
    (tmp_path / "test_x.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-s", "--tb=no", "-p", "tests.support.shared_stack"]
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=scale(60), check=False
    )
    steps = [line[2:] for line in done.stdout.splitlines() if line.startswith("> ")]
    assert steps == 2 * ["start small", "end small"] + 2 * ["start large", "end large"]
    assert "1 failed, 5 passed, 1 error" in done.stdout
