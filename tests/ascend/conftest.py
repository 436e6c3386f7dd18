"""A test that uses `lab` or `cured_lab` runs once for each selected release."""

import pytest

from tests.ci.parts import RELEASES
from tests.support.ascend import create_lab


@pytest.fixture(scope="session", params=RELEASES)
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))


@pytest.fixture(scope="session", params=RELEASES)
def cured_lab(request, tmp_path_factory):
    """A release whose yuanrong backend works with the lab's datasystem."""
    lab = create_lab(request.param, tmp_path_factory.mktemp("cured"))
    if objections := lab.cure():
        pytest.skip(f"the store cannot work: {objections[0]}")
    return lab
