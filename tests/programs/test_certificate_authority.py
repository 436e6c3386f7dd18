"""The files that the CA writes."""

import errno
import os
import shlex
import stat
import subprocess
import sys
from unittest.mock import Mock

import pytest
from cryptography import x509

from tests.support.waiting import scale
from yrnode.config.certificates import read_verified_addresses
from yrnode.model.errors import UsageError
from yrnode.programs.etcd.certificate_authority import are_different_authorities, issue_certificates


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "No space left on device")], ids=repr)
def test_a_failed_write_leaves_no_copy_of_a_key(tmp_path, monkeypatch, error):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=error))
    with pytest.raises(type(error)):
        issue_certificates(tmp_path, {})
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("umask", [0, 0o077])
def test_modes_depend_neither_on_the_umask_nor_on_leftovers(tmp_path, umask):
    before = os.umask(umask)
    try:
        (tmp_path / ".ca.key.new").touch()
        issue_certificates(tmp_path, {"n0": ["10.0.0.1"]})
    finally:
        os.umask(before)
    modes = {(file.suffix, stat.S_IMODE(file.stat().st_mode)) for file in tmp_path.rglob("*.*")}
    assert modes == {(".key", 0o600), (".crt", 0o644), ("", 0o644)}


def run_openssl(directory, command):
    argv = ["openssl", *shlex.split(command)]
    subprocess.run(argv, cwd=directory, check=True, capture_output=True, timeout=scale(60))


@pytest.mark.parametrize("kind", ["ec -pkeyopt ec_paramgen_curve:P-256", "rsa:2048"])
def test_a_ca_that_openssl_created_is_renewed_and_extended(tmp_path, kind):
    run_openssl(tmp_path, f"req -x509 -newkey {kind} -nodes -keyout ca.key -subj '/CN=yrnode CA' -out old.crt")
    issue_certificates(tmp_path, {"n0": ["10.0.0.1"]})
    old, renewed = ((tmp_path / name).read_bytes() for name in ("old.crt", "ca.crt"))
    assert not are_different_authorities(old, renewed)
    files = (tmp_path / name for name in ("old.crt", "n0/node.crt", "n0/node.key"))
    assert read_verified_addresses(*files) == ["127.0.0.1", "10.0.0.1"]
    # etcd compares the bytes of the names, and not their text.
    issuer = x509.load_pem_x509_certificate((tmp_path / "n0/node.crt").read_bytes()).issuer
    assert issuer.public_bytes() in x509.load_pem_x509_certificate(old).tbs_certificate_bytes


@pytest.mark.parametrize(
    "command",
    [
        "rand -out ca.key 100",
        "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -aes128 -pass pass:secret -out ca.key",
        "genpkey -algorithm X25519 -out ca.key",
    ],
)
def test_an_unusable_key_is_named_and_kept(tmp_path, command):
    run_openssl(tmp_path, command)
    key = (tmp_path / "ca.key").read_bytes()
    with pytest.raises(UsageError, match=r"ca\.key is not an EC or RSA key without a passphrase; restore it"):
        issue_certificates(tmp_path, {})
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"ca.key": key}


def test_a_damaged_certificate_is_not_taken_for_another_ca(tmp_path):
    for name in ("a", "b"):
        issue_certificates(tmp_path / name, {})
    one, other = ((tmp_path / name / "ca.crt").read_bytes() for name in ("a", "b"))
    assert [are_different_authorities(one, content) for content in (other, other[:200], b"")] == [True, False, False]


def test_the_daemon_and_the_commands_start_without_cryptography():
    modules = "yrnode.node.daemon.composition, yrnode.cli.certs, yrnode.cli.check, yrnode.cli.deploy, yrnode.cli.init"
    script = f"import sys, {modules}; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=scale(60))
