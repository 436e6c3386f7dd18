import pytest

from tests.support.ssh_site import SshSite, install_wheel


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    return install_wheel(tmp_path_factory.mktemp("operator"))


@pytest.fixture
def site(installed):
    with SshSite(installed) as created:
        yield created
