"""The mutants still fit the source and the tests."""

import ast

import pytest

from tests.ci.mutant_list import MUTANTS
from tests.support.pages import ROOT

each_mutant = pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)


@each_mutant
def test_it_changes_one_place_and_compiles(mutant):
    source = (ROOT / "yrnode" / mutant.file).read_text()
    assert source.count(mutant.old) == 1
    assert mutant.new != mutant.old
    compile(source.replace(mutant.old, mutant.new), mutant.file, "exec")


@each_mutant
def test_its_tests_exist(mutant):
    assert mutant.tests
    for test in mutant.tests:
        file, *names = test.split("::")
        scope = ast.parse((ROOT / file).read_text())
        for name in names:
            scope = next((child for child in scope.body if getattr(child, "name", "") == name), None)
            assert scope, test


def test_names_are_unique():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
