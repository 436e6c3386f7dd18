import pytest

from tests.support.ssh_site import VENV, SshSite, install_wheel


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    return install_wheel(tmp_path_factory.mktemp("operator"))


@pytest.fixture
def site():
    """Its operator uses the checkout, because an installation takes ten seconds."""
    with SshSite(VENV / "bin/yrnode") as created:
        yield created
