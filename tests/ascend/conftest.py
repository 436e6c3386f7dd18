"""A test that uses `lab` or `cured_lab` runs once for each release, or with the mark `one_release` only once.

The mark `releases` names those that have what it tests.
"""

import pytest

from tests.support.ascend import create_lab
from tests.support.ascend_releases import RELEASES, WITH_STORE


def pytest_generate_tests(metafunc):
    find_mark = metafunc.definition.get_closest_marker
    for name, suitable in (("lab", RELEASES), ("cured_lab", WITH_STORE)):
        if name in metafunc.fixturenames:
            named = find_mark("releases").args if find_mark("releases") else RELEASES
            releases = [release for release in RELEASES if release in suitable and release in named]
            releases = releases[-1:] if find_mark("one_release") else releases
            metafunc.parametrize(name, releases, indirect=True, scope="session")


@pytest.fixture(scope="session")
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))


@pytest.fixture(scope="session")
def cured_lab(request, tmp_path_factory):
    """A release whose yuanrong backend works with the lab's datasystem."""
    lab = create_lab(request.param, tmp_path_factory.mktemp("cured"))
    assert not lab.cure()
    return lab
