"""A test that uses `lab` or `cured_lab` runs once for each selected release."""

import pytest

from tests.support.ascend import RELEASES, WITHOUT_BACKEND, create_lab


@pytest.fixture(scope="session", params=RELEASES)
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))


@pytest.fixture(scope="session", params=[release for release in RELEASES if release != WITHOUT_BACKEND])
def cured_lab(request, tmp_path_factory):
    """A release whose yuanrong backend starts."""
    lab = create_lab(request.param, tmp_path_factory.mktemp("cured"))
    lab.cure()
    return lab
