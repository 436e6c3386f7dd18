"""`etcd.tls` and `etcd.auth` of the cluster file: each file that cannot be used is reported in one line at the
start."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.certs import Certs
from tests.support.commands import call_yrnode
from tests.support.etcd import PASSWORD, Etcd, enable_auth, free_port
from tests.support.waiting import scale
from yrnode.config.cluster import Cluster
from yrnode.config.load import load_cluster
from yrnode.model.errors import UsageError
from yrnode.store.connect import connect, load_credentials


class ClusterWriter:
    def __init__(self, directory: Path, certs: Certs) -> None:
        self.file = directory / "cluster.yaml"
        self.tls = f"tls: {{ca: {certs.ca}, cert: {certs.cert('client')}, key: {certs.key('client')}}}"
        self.password = directory / "password"
        self.password.write_text(f"{PASSWORD}\n")
        self.auth = f"auth: {{user: node, password_file: {self.password}}}"

    def __call__(self, etcd: str) -> Cluster:
        self.file.write_text(f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}}}
etcd: {{{etcd}}}
datasystem: {{args: {{etcd_cert: /w.pem, etcd_key: /w.key}}}}
groups: {{serve: {{ranks: {{n0: 1}}, model: /m, port: {free_port()}}}}}
""")
        return load_cluster(str(self.file))


@pytest.fixture
def write_cluster(tmp_path: Path, certs: Certs) -> ClusterWriter:
    """Writes and loads a cluster file. The argument is the text of its `etcd` part."""
    return ClusterWriter(tmp_path, certs)


async def test_the_cluster_file_defines_the_client(tls_etcd: Etcd, write_cluster: ClusterWriter, prefix: str) -> None:
    enable_auth(tls_etcd.call, prefix)
    store = connect(write_cluster(f"external: ['{tls_etcd.url}'], {write_cluster.tls}, {write_cluster.auth}"))
    try:
        await store.put(prefix, b"1")
        kv = await store.get(prefix)
        assert kv is not None
        assert kv.value == b"1"
    finally:
        await store.close()


def test_the_password_is_not_in_the_representation(write_cluster: ClusterWriter) -> None:
    found = load_credentials(write_cluster(f"{write_cluster.tls}, {write_cluster.auth}"))
    assert found.password == PASSWORD
    assert PASSWORD not in repr(found)


TLS_PROBLEMS = {
    "no CA": ("ca: {tmp}/none", "etcd.tls.ca: {tmp}/none: No such file or directory; set it to the path"),
    "a directory": ("ca: {tmp}", "etcd.tls.ca: {tmp}: Is a directory; set it to the path"),
    "an empty CA": ("ca: {tmp}/empty", "etcd.tls.ca: {tmp}/empty has no certificate; set"),
    "no PEM": ("ca: {tmp}/text", "etcd.tls.ca: {tmp}/text has no certificate; set"),
    "no key": (
        "ca: {certs}/ca.pem, cert: {certs}/client.pem, key: {tmp}/none",
        "etcd.tls.key: {tmp}/none: No such file or directory; set it to the path",
    ),
    "a key that does not match": (
        "ca: {certs}/ca.pem, cert: {certs}/client.pem, key: {certs}/server.key",
        "etcd.tls.cert: {certs}/client.pem and {certs}/server.key are not a certificate and its private key; use",
    ),
    "a key with a passphrase": (
        "ca: {certs}/ca.pem, cert: {certs}/client.pem, key: {tmp}/locked",
        "etcd.tls.cert: {certs}/client.pem and {tmp}/locked are not a certificate and its private key; use",
    ),
}


@pytest.mark.parametrize("fault", TLS_PROBLEMS)
def test_tls_files_that_cannot_be_used_are_named(
    write_cluster: ClusterWriter, certs: Certs, tmp_path: Path, fault: str
) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "text").write_text("a certificate\n")
    if "passphrase" in fault:
        words = ["openssl", "ec", "-aes128", "-passout", "pass:secret", "-in", certs.key("client"), "-out", "locked"]
        subprocess.run(words, cwd=tmp_path, check=True, capture_output=True, timeout=scale(30))
    tls, line = (
        text.replace("{tmp}", str(tmp_path)).replace("{certs}", str(certs.dir)) for text in TLS_PROBLEMS[fault]
    )
    with pytest.raises(UsageError) as caught:
        load_credentials(write_cluster(f"external: ['https://127.0.0.1:1'], tls: {{{tls}}}"))
    assert len(caught.value.lines) == 1
    assert caught.value.lines[0].startswith(line)


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (None, "{file}: No such file or directory; set it to the path of a file that this user may read"),
        (b"", "{file} must have one line of text; write"),
        (b"one\ntwo\n", "{file} must have one line of text; write"),
        (b"\xff\xfe", "{file} must have one line of text; write"),
    ],
)
def test_password_files_that_cannot_be_used_are_named(
    write_cluster: ClusterWriter, content: bytes | None, line: str
) -> None:
    file = write_cluster.password
    file.unlink()
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(UsageError) as caught:
        load_credentials(write_cluster(f"{write_cluster.tls}, {write_cluster.auth}"))
    assert len(caught.value.lines) == 1
    assert caught.value.lines[0].startswith(f"etcd.auth.password_file: {line.format(file=file)}")


@pytest.mark.parametrize("verb", ["check", "run"])
def test_the_command_line_prints_one_line(write_cluster: ClusterWriter, verb: str) -> None:
    write_cluster.password.unlink()
    write_cluster(f"{write_cluster.tls}, {write_cluster.auth}")
    done = call_yrnode(verb, "--config", write_cluster.file)
    assert done.returncode == 2
    assert re.fullmatch(r"etcd\.auth\.password_file: \S+: No such file or directory; .*\n", done.stderr)
