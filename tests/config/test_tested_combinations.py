"""Each row of the table of tested combinations names a test of the lab that runs on the row's releases."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.pages import ROOT
from tests.support.waiting import scale
from yrnode.config.connector_kinds import KINDS
from yrnode.config.tested_combinations import TABLE, Combination, find_gap, parse_series

each_row = pytest.mark.parametrize("row", TABLE, ids=lambda row: row.test)


@pytest.fixture(scope="module")
def lab_tests(tmp_path_factory):
    """The marks of each test that pytest collects for all releases, by its ID."""
    result = tmp_path_factory.mktemp("collected") / "tests.json"
    files = sorted({f"tests/ascend/{row.test.partition('::')[0]}" for row in TABLE})
    env = {name: value for name, value in os.environ.items() if name != "YRNODE_ASCEND_RELEASES"}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-m", "ascend", f"--write-tests={result}", *files]
    subprocess.run(command, cwd=ROOT, env=env, check=True, timeout=scale(60))
    return dict(map(json.loads, result.read_text().splitlines()))


def split_parameters(test):
    name, _, parameters = test.removeprefix("tests/ascend/").partition("[")
    return name, set(filter(None, parameters.removesuffix("]").split("-")))


@each_row
def test_the_test_of_a_row_runs_on_its_releases(row, lab_tests):
    tested = set()
    for test, marks in lab_tests.items():
        name, parameters = split_parameters(test)
        (release,) = filter(parse_series, parameters)
        if (name, parameters - {release}) == split_parameters(row.test) and not {"skip", "xfail"} & set(marks):
            tested.add(parse_series(release))
    assert row.releases
    assert list(row.releases) == sorted(row.releases, key=parse_series)
    assert set(map(parse_series, row.releases)) <= tested


@each_row
def test_a_row_covers_its_own_releases(row):
    assert row.connector in KINDS
    for release in ("", *row.releases):
        assert find_gap(Combination(row.connector, row.store, frozenset(row.traits), release)) is None
    assert find_gap(Combination(row.connector, row.store, frozenset(row.traits), "0.17.0")).releases
