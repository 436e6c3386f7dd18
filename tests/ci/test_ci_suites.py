"""The suites leave no test out, fail when they must, and continue where they have stopped."""

import subprocess
import sys

import pytest

from tests.ci.acceptance import SCENARIOS
from tests.ci.results import read_results
from tests.ci.suites import QUICK_PATHS
from tests.support.pages import ROOT
from tests.support.waiting import scale


def test_each_guide_has_a_scenario():
    guides = {f"guides/{page.name}" for page in (ROOT / "docs/guides").glob("*.md") if ".zh" not in page.suffixes}
    assert {name for name, tests in SCENARIOS.items() if tests and name.startswith("guides/")} == guides


def test_the_scenarios_exist():
    for scenario in (test for tests in SCENARIOS.values() for test in tests):
        file, _, name = scenario.partition("::")
        expected = f"def {name.partition('[')[0]}(" if name else "def test_"
        assert expected in (ROOT / "tests" / file).read_text(), scenario


@pytest.fixture
def run_suite(tmp_path):
    """Runs a suite in a project whose only tests are those of `source`."""
    for path in (tmp_path / path for path in QUICK_PATHS):
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix:
            path.touch()
        else:
            path.mkdir()
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p tests.ci.plugin -rsx --disable-warnings\n")

    def run(source, *arguments):
        (tmp_path / "test_x.py").write_text(f"import pathlib, pytest\n{source}")
        command = [sys.executable, "-m", "tests.ci", *arguments, "--jobs=1"]
        env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        options = {"capture_output": True, "text": True, "timeout": scale(100)}
        return subprocess.run(command, cwd=tmp_path, env=env, check=False, **options)

    return run


OF_EACH_KIND = """
def test_fast(): pass

@pytest.mark.long
def test_light(): pass

@pytest.mark.slow
@pytest.mark.heavy
def test_workers(): pass

@pytest.mark.vllm
@pytest.mark.foreign
def test_trait(): pass

@pytest.mark.arm
def test_only_for_releases(): pass

@pytest.mark.ascend
@pytest.mark.parametrize("release", ["0.26.0rc1", "0.18.0"])
def test_lab(release): pass
"""


def test_each_test_runs_once_and_real_engines_run_alone(run_suite):
    output = run_suite(OF_EACH_KIND, "all", "-v").stdout + run_suite(OF_EACH_KIND, "foreign", "-v").stdout
    passed = {}
    for line in output.splitlines():
        if line.startswith("== "):
            run = line.removeprefix("== ")
        elif " PASSED" in line:
            passed.setdefault(run, []).append(line.split()[0].partition("::")[2])
    assert passed == {
        "effects": ["test_fast"],
        "light stacks": ["test_light"],
        "heavy stacks": ["test_workers", "test_lab[0.26.0rc1]"],
        "foreign programs": ["test_trait", "test_lab[0.18.0]"],
    }


SKIP = """
def test_skips():
    pytest.skip("no such program")
"""
KNOWN_FAULT = """
@pytest.mark.xfail(reason="a known fault")
def test_known_fault():
    assert False
"""


@pytest.mark.parametrize(
    ("source", "arguments", "code", "output"),
    [
        (SKIP, [], 0, "no such program"),
        (SKIP, ["--no-skips"], 1, "no such program"),
        (KNOWN_FAULT, ["--no-skips"], 0, "a known fault"),
        (SKIP, ["-k", "misspelled"], 1, "nothing to run"),
    ],
    ids=["skip", "forbidden skip", "known fault", "no test"],
)
def test_the_exit_code(run_suite, source, arguments, code, output):
    done = run_suite(source, "effects", *arguments)
    assert done.returncode == code
    assert output in done.stdout


INTERRUPTED = """
@pytest.fixture
def broken_end():
    yield
    assert pathlib.Path("mended").exists()

def test_passes():
    pathlib.Path("ran").touch(exist_ok=False)

def test_fails_at_its_end(broken_end):
    pass

def test_interrupted():
    if not pathlib.Path("mended").exists():
        raise KeyboardInterrupt
"""


KILLED = """
def test_fails():
    assert "seen" == "expected"

def test_killed():
    import os
    os._exit(1)
"""


def test_a_killed_run_has_shown_its_failures(run_suite):
    assert "'seen' == 'expected'" in run_suite(KILLED, "effects", "--results=results").stdout


def test_a_second_run_leaves_out_what_has_passed(run_suite, tmp_path):
    results = tmp_path / "results"
    arguments = (SKIP + KNOWN_FAULT + INTERRUPTED, "effects", f"--results={results}")
    assert run_suite(*arguments).returncode == 1
    assert [each.outcome for each in read_results(results)] == ["skipped", "xfailed", "passed", "failed"]

    (tmp_path / "mended").touch()
    with results.open("a") as lines:
        lines.write('\n["cut off')
    done = run_suite(*arguments)
    assert done.returncode == 0
    assert done.stdout.endswith(": 1 skipped, 1 xfailed, 3 passed\n")
    assert not results.exists()
