"""The suites leave no test out, fail when they must, and continue where they have stopped."""

import os
import subprocess
import sys

import pytest

from tests.ci import newest
from tests.ci.acceptance import SCENARIOS
from tests.ci.results import read_results
from tests.support.pages import ROOT
from tests.support.waiting import scale


def test_each_guide_has_a_scenario():
    guides = {f"guides/{page.name}" for page in (ROOT / "docs/guides").glob("*.md") if ".zh" not in page.suffixes}
    assert {name for name, tests in SCENARIOS.items() if tests and name.startswith("guides/")} == guides


@pytest.mark.parametrize("lists", [SCENARIOS.values(), [subject.tests for subject in newest.SUBJECTS.values()]])
def test_the_named_tests_exist(lists):
    for scenario in (test for tests in lists for test in tests):
        file, _, name = scenario.partition("::")
        expected = f"def {name.partition('[')[0]}(" if name else "def test_"
        assert expected in (ROOT / "tests" / file).read_text(), scenario


@pytest.fixture
def run_suite(tmp_path):
    """Runs a suite in a project whose only tests are those of `source`."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p tests.ci.plugin -rsx --disable-warnings\n")

    def run(source, *arguments, **variables):
        (tmp_path / "test_x.py").write_text(f"import os, pathlib, pytest\n{source}")
        command = [sys.executable, "-m", "tests.ci", "--jobs=1", *arguments]
        env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PATH": os.environ["PATH"]}
        options = {"capture_output": True, "text": True, "timeout": scale(100)}
        return subprocess.run(command, cwd=tmp_path, env=env | variables, check=False, **options)

    return run


OF_EACH_KIND = """
def test_fast(): pass

@pytest.mark.long
def test_light(): pass

@pytest.mark.slow
@pytest.mark.heavy
def test_workers(): pass

@pytest.mark.ascend
@pytest.mark.foreign
def test_trait(): pass

@pytest.mark.vllm
def test_on_cpu(): pass

@pytest.mark.ascend
@pytest.mark.parametrize("release", ["0.35.0rc1", "0.18.0"])
def test_lab(release): pass
"""


def list_passed(output):
    """Return the names of the passed tests, by the part of the suite or the job that ran them."""
    passed = {}
    for line in output.splitlines():
        if line.startswith(("== ", "-- ")):
            run = line[3:]
        elif " PASSED" in line:
            passed.setdefault(run, []).append(line.split()[0].partition("::")[2])
    return passed


def test_each_test_runs_once_in_its_lane(run_suite):
    output = run_suite(OF_EACH_KIND, "all", "-v").stdout
    assert list_passed(output) == {
        "fast tests": ["test_fast"],
        "test_x.py (shared)": ["test_light"],
        "test_x.py (alone)": ["test_workers"],
        "test_x.py (engine)": ["test_lab[0.35.0rc1]"],
    }
    assert "      4  test_x.py" in output.partition("tests  file")[2]
    output = run_suite(OF_EACH_KIND, "release", "-v").stdout
    assert list_passed(output) == {"test_x.py (engine)": ["test_trait", "test_on_cpu", "test_lab[0.18.0]"]}


@pytest.mark.parametrize("selection", [["-m", "ascend and not foreign"], ["-k", "test_lab"], ["test_x.py::test_lab"]])
def test_a_part_installs_only_what_it_needs(run_suite, tmp_path, selection):
    (tmp_path / "Makefile").write_text(".ascend/0.18.0/.installed:\n\ttouch installed\n")
    done = run_suite(OF_EACH_KIND, "release", "-v", "--install", *selection)
    assert list_passed(done.stdout) == {"test_x.py (engine)": ["test_lab[0.18.0]"]}
    assert (tmp_path / "installed").exists()


def test_a_scenario_that_matches_no_test_fails(run_suite, tmp_path):
    (tmp_path / "tests/deploy").mkdir(parents=True)
    (tmp_path / "tests/deploy/test_trial.py").write_text("import pytest\n@pytest.mark.long\ndef test_trial(): pass\n")
    done = run_suite("", "acceptance", "--no-skips")
    assert done.returncode == 1
    assert "no test matches tests/deploy/test_first_day.py::test_two_commands" in done.stdout
    assert "no test matches tests/deploy/test_trial.py" not in done.stdout
    assert run_suite("", "acceptance", "tests/deploy").returncode == 0


FAILED_LOADS = """
import pytest

@pytest.mark.ascend
@pytest.mark.parametrize("release", ["0.23.0.post1", "0.26.0rc1", "0.35.0rc1"])
def test_the_relay_hides_loads_that_keep_failing(release): pass
"""


@pytest.mark.parametrize(
    ("suite", "releases"),
    [("acceptance", ["0.35.0rc1"]), ("all", ["0.23.0.post1", "0.35.0rc1"]), ("release", ["0.26.0rc1"])],
)
def test_the_releases_on_which_loads_fail(run_suite, tmp_path, suite, releases):
    (tmp_path / "tests/ascend").mkdir(parents=True)
    (tmp_path / "tests/ascend/test_failed_loads.py").write_text(FAILED_LOADS)
    [passed] = list_passed(run_suite("", suite, "-v", "tests/ascend").stdout).values()
    assert passed == [f"test_the_relay_hides_loads_that_keep_failing[{release}]" for release in releases]


PRINT_DURATION = """
@pytest.mark.long
@pytest.mark.scenario
@pytest.mark.parametrize("_", [1, pytest.param(2, marks=pytest.mark.foreign)])
def test_duration(_):
    from tests.ascend.seeded_faults import DURATION_S
    print(f"faults for {DURATION_S:g} s")
"""


@pytest.mark.parametrize(
    ("suite", "env", "seconds"),
    [("acceptance", {}, 0), ("all", {}, 180), ("all", {"YRNODE_TEST_FAULTS_S": "600"}, 600), ("release", {}, 0)],
)
def test_the_duration_of_seeded_faults(run_suite, suite, env, seconds):
    assert f"faults for {seconds} s" in run_suite(PRINT_DURATION, suite, "-s", "test_x.py", **env).stdout


MEETING = """
from tests.support.ports import allocate_ports, TEST_PORTS
from tests.support.waiting import wait_until

@pytest.mark.foreign
def test_meets_the_other_file():
    half = TEST_PORTS.index(allocate_ports(1)) // (len(TEST_PORTS) // 2)
    pathlib.Path(f"half-{half}").touch()
    wait_until(lambda: len(list(pathlib.Path().glob("half-*"))) == 2)
"""


def test_light_stacks_run_side_by_side_on_different_ports(run_suite, tmp_path):
    (tmp_path / "test_y.py").write_text(f"import pathlib, pytest\n{MEETING}")
    done = run_suite(MEETING, "release", "--jobs=2")
    assert done.returncode == 0, done.stdout


def test_a_simulation_has_the_lowest_priority(run_suite, tmp_path):
    (tmp_path / "tests/simulation").mkdir(parents=True)
    (tmp_path / "tests/simulation/test_seeds.py").write_text(
        "import os, pytest\n@pytest.mark.foreign\ndef test_priority():\n    assert os.nice(0) == 19\n"
    )
    done = run_suite("", "release", "-v")
    assert list_passed(done.stdout) == {"tests/simulation/test_seeds.py (background)": ["test_priority"]}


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
        (f"@pytest.mark.long{SKIP}", ["--no-skips"], 1, "FAILED test_x.py (shared)"),
        ("@pytest.mark.long\ndef test_crashes(): os._exit(9)", [], 1, "FAILED test_x.py (shared)"),
    ],
    ids=["skip", "forbidden skip", "known fault", "no test", "skip in the queue", "crashed job"],
)
def test_the_exit_code(run_suite, source, arguments, code, output):
    done = run_suite(source, "all", *arguments)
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
    os._exit(1)
"""


def test_a_killed_run_has_shown_its_failures(run_suite):
    assert "'seen' == 'expected'" in run_suite(KILLED, "all", "--results=results").stdout


BUSY_CHILD = """
import subprocess, sys

def test_has_a_busy_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: pass"])
"""


def test_the_cpu_time_of_a_test_includes_its_processes(run_suite, tmp_path):
    run_suite(BUSY_CHILD, "all", "--results=results", "test_x.py")
    [result] = read_results(tmp_path / "results")
    assert result.cpu_s > 0.1


PAUSED = """
import signal
from tests.support.waiting import wait_until

def test_is_continued():
    signals = []
    signal.signal(signal.SIGCONT, lambda *_: signals.append("continued"))
    wait_until(lambda: signals)
"""


def test_a_run_with_pauses(run_suite):
    done = run_suite(PAUSED, "quick", "--pause-every=0.5", "test_x.py")
    assert done.returncode == 0, done.stdout


def test_a_second_run_leaves_out_what_has_passed(run_suite, tmp_path):
    results = tmp_path / "results"
    arguments = (SKIP + KNOWN_FAULT + INTERRUPTED, "all", f"--results={results}")
    assert run_suite(*arguments).returncode == 1
    assert [each.outcome for each in read_results(results)] == ["skipped", "xfailed", "passed", "failed"]

    (tmp_path / "mended").touch()
    with results.open("a") as lines:
        lines.write('\n["cut off')
    done = run_suite(*arguments)
    assert done.returncode == 0
    assert done.stdout.endswith(": 1 skipped, 1 xfailed, 3 passed\n")
    assert not results.exists()
