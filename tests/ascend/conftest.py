"""A test that uses `lab` runs once for each release, or with the mark `one_release` only once.

The mark `releases` names those that have what it tests. A parameter may have that mark too.
"""

from pathlib import Path

import pytest

from tests.support.ascend import create_lab
from tests.support.ascend_releases import RELEASES
from tests.support.releases import ETCD_DATASYSTEM, locate_datasystem


def pytest_generate_tests(metafunc):
    if "lab" in metafunc.fixturenames:
        find_mark = metafunc.definition.get_closest_marker
        named = find_mark("releases").args if find_mark("releases") else RELEASES
        releases = [release for release in RELEASES if release in named]
        releases = releases[-1:] if find_mark("one_release") else releases
        metafunc.parametrize("lab", releases, indirect=True, scope="session")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """The tests of a shared stack stay together and in the order of their file.

    pytest groups them by the position of the release in each test's own list, which differs between tests.
    """

    def get_position(item):
        indices = [index for name, index in item.callspec.indices.items() if name != "lab"]
        return item.path, RELEASES.index(item.callspec.params["lab"]), indices, item.location[1]

    def has_release(item):
        mark = item.get_closest_marker("releases")
        return not (mark and "lab" in item.fixturenames) or item.callspec.params["lab"] in mark.args

    items[:] = [item for item in items if item.path.parent != Path(__file__).parent or has_release(item)]
    own = [at for at, item in enumerate(items) if item.path.parent == Path(__file__).parent]
    places = [at for at in own if "lab" in items[at].fixturenames]
    for at, item in zip(places, sorted((items[at] for at in places), key=get_position), strict=True):
        items[at] = item


@pytest.fixture(scope="session")
def lab(request, tmp_path_factory):
    """The release as it was published. Tests share it, so they must not change it."""
    return create_lab(request.param, tmp_path_factory.mktemp("lab"))


@pytest.fixture(scope="session")
def etcd_lab(lab, tmp_path_factory):
    """The same release with the datasystem whose workers meet in etcd, which earlier releases of yrnode need."""
    return create_lab(lab.release, tmp_path_factory.mktemp("etcd-lab"), locate_datasystem(ETCD_DATASYSTEM))
