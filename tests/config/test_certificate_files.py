"""The certificate files of a node, and when they expire."""

from __future__ import annotations

import calendar
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.config.certificates import list_certificate_files, read_expiry
from yrnode.config.load import load_cluster

FILE = """
cluster: c
nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}
etcd: {tls: /c}
datasystem: {args: {etcd_cert: /w.crt, etcd_key: /w.key}}
groups: {g: {ranks: {n0: 2}, model: m, args: {ssl-certfile: /v.crt, ssl-keyfile: /v.key}}}
"""


def make(directory: Path, days: int) -> bytes:
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    command += ["-keyout", "/dev/null", "-subj", "/CN=x", "-days", str(days)]
    return subprocess.run(command, cwd=directory, capture_output=True, timeout=scale(30), check=True).stdout


# In 30 years, the year has four digits in the certificate.
@pytest.mark.parametrize("days", [1, 365, 11000])
def test_the_expiry_is_the_one_that_openssl_shows(tmp_path: Path, days: int) -> None:
    file = tmp_path / "c.crt"
    file.write_bytes(make(tmp_path, days))
    command = ["openssl", "x509", "-in", str(file), "-noout", "-enddate"]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=scale(30), check=True).stdout
    expected = time.strptime(shown.strip(), "notAfter=%b %d %H:%M:%S %Y GMT")
    assert read_expiry(file) == calendar.timegm(expected)


def test_the_earliest_expiry_of_several_certificates_is_returned(tmp_path: Path) -> None:
    file, short = tmp_path / "c.crt", tmp_path / "short.crt"
    short.write_bytes(make(tmp_path, 5))
    file.write_bytes(make(tmp_path, 50) + b"text between them\n" + short.read_bytes() + make(tmp_path, 20))
    assert read_expiry(file) == read_expiry(short)


@pytest.mark.parametrize(
    "text", ["", "x", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "\0\xff"]
)
def test_a_file_without_a_certificate_is_an_error(tmp_path: Path, text: str) -> None:
    file = tmp_path / "c.crt"
    file.write_text(text)
    with pytest.raises(ValueError, match="no certificate in PEM format"):
        read_expiry(file)


def test_the_files_of_a_node(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(FILE)
    cluster = load_cluster(file)
    shared = [Path("/c/ca.crt"), Path("/c/node.crt"), Path("/w.crt")]
    assert list(list_certificate_files(cluster, "n0")) == [*shared, Path("/v.crt")]
    assert list(list_certificate_files(cluster, "n1")) == shared
