"""Which flag a start of etcd gets, so that it accepts peers from any of their addresses."""

import pytest

from tests.support.certs import make_certs
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.programs.etcd.source_addresses import choose_flags

NEW = "--peer-skip-client-san-verification"
OLD = "--experimental-peer-skip-client-san-verification"


@pytest.fixture
def choose(tmp_path):
    """Returns a function that chooses the flags for a version of etcd behind a wrapper."""
    issue_certificates(tmp_path, {})

    def choose_for(version, *arguments, ca=tmp_path / "ca.crt"):
        (tmp_path / "etcd").write_text(f'[ "$*" = --version ] && echo "etcd Version: {version}"')
        tls = [f"--peer-trusted-ca-file={ca}"] if ca else []
        return choose_flags(("/bin/sh", str(tmp_path / "etcd")), ("--name=n0", *tls, *arguments), {})

    return choose_for


def test_the_flag_follows_the_version_at_each_start(choose):
    for version, flag in {"3.4.16": OLD, "3.5.37": OLD, "3.6.0": NEW, "3.7.5": NEW, "3.10.0": NEW}.items():
        assert choose(version, "--quota-backend-bytes=1") == (f"{flag}=true",)


@pytest.mark.parametrize("own", [f"{OLD}=true", f"{NEW}=true", f"{OLD}=false", f"{NEW}=false"])
def test_the_flag_of_an_operator_stays_alone(choose, own):
    assert choose("3.6.18", own) == ()


def test_only_the_ca_of_yrnode_and_a_known_version_get_it(choose, tmp_path):
    own = make_certs(tmp_path).ca
    both = tmp_path / "both.crt"
    both.write_text(own.read_text() + (tmp_path / "ca.crt").read_text())
    for ca in (None, own, both, tmp_path / "missing", tmp_path / "etcd"):
        assert choose("3.5.16", ca=ca) == ()
    assert choose("") == ()
