"""A test that uses `lab` or `cured_lab` runs once for each release, or with the mark `one_release` only once."""

import pytest

from tests.ci.parts import NEWEST, RELEASES, WITH_STORE
from tests.support.ascend import create_lab


def pytest_generate_tests(metafunc):
    for name, only in (("lab", NEWEST), ("cured_lab", WITH_STORE if WITH_STORE in RELEASES else NEWEST)):
        if name in metafunc.fixturenames:
            releases = [only] if metafunc.definition.get_closest_marker("one_release") else RELEASES
            metafunc.parametrize(name, releases, indirect=True, scope="session")


@pytest.fixture(scope="session")
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))


@pytest.fixture(scope="session")
def cured_lab(request, tmp_path_factory):
    """A release whose yuanrong backend works with the lab's datasystem."""
    lab = create_lab(request.param, tmp_path_factory.mktemp("cured"))
    if objections := lab.cure():
        pytest.skip(f"the store cannot work: {objections[0]}")
    return lab
