"""A test that uses `lab` runs once for each release, or with the mark `one_release` only once.

The mark `releases` names those that have what it tests.
"""

import pytest

from tests.support.ascend import create_lab
from tests.support.ascend_releases import RELEASES


def pytest_generate_tests(metafunc):
    if "lab" in metafunc.fixturenames:
        find_mark = metafunc.definition.get_closest_marker
        named = find_mark("releases").args if find_mark("releases") else RELEASES
        releases = [release for release in RELEASES if release in named]
        releases = releases[-1:] if find_mark("one_release") else releases
        metafunc.parametrize("lab", releases, indirect=True, scope="session")


@pytest.fixture(scope="session")
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))
