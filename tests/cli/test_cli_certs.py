"""`yrnode certs` creates a CA and certificates, and keeps existing keys."""

from __future__ import annotations

import json
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.cli.certs import _build_copy_command
from yrnode.cli.main import main

FILE = """
cluster: c
nodes: {n0: {address: 127.0.0.2}, n1: {address: 127.0.0.3}}
groups: {g: {ranks: {n0: 1, n1: 1}, model: m}}
"""
TLS = "etcd: {tls: ./certs}\n"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    found = tmp_path / "cluster.yaml"
    found.write_text(FILE + TLS)
    return found


def verify(certificate: Path, ca: Path, *words: str) -> bool:
    command = ["openssl", "verify", "-x509_strict", "-CAfile", str(ca), *words, str(certificate)]
    return subprocess.run(command, capture_output=True, timeout=scale(30), check=False).returncode == 0


def test_a_ca_and_files_for_each_node(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    new = file.parent / "new"
    file.write_text(FILE + TLS.replace("./certs", "./new/certs"))
    assert main(["certs", "--config", str(file)]) == 0
    ca = file.parent / "ca"
    modes = {str(p.relative_to(ca)): oct(p.stat().st_mode & 0o777) for p in sorted(ca.rglob("*")) if p.is_file()}
    own = {"ca.crt": "0o644", "node.crt": "0o644", "node.key": "0o600"}
    expected = {f"{n}/certs/{name}": mode for n in ("n0", "n1") for name, mode in own.items()}
    assert modes == {".gitignore": "0o644", "ca.crt": "0o644", "ca.key": "0o600", **expected}
    assert ca.stat().st_mode & 0o777 == 0o700
    for purpose in ("sslserver", "sslclient"):
        for name, value in (("ip", "127.0.0.3"), ("ip", "127.0.0.1"), ("hostname", "localhost")):
            words = ("-purpose", purpose, f"-verify_{name}", value)
            assert verify(ca / "n1/certs/node.crt", ca / "ca.crt", *words), words
    assert not verify(ca / "n1/certs/node.crt", ca / "ca.crt", "-verify_ip", "127.0.0.2")
    out = capsys.readouterr().out.splitlines()
    assert out[0].startswith(f"{ca}: certificates for n0, n1, valid until ")
    assert "new CA" in out[1]
    assert [line.split()[-2:] for line in out[-2:]] == [[f"{ca}/{n}/certs", f"{new}/"] for n in ("n0", "n1")]
    subprocess.run(out[-1], shell=True, check=True)
    assert (new / "certs/node.key").read_bytes() == (ca / "n1/certs/node.key").read_bytes()


def test_renewed_certificates_work_together_with_old_ones(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["certs", "--config", str(file)]) == 0
    ca = file.parent / "ca"
    before = {p: p.read_bytes() for p in ca.rglob("*") if p.is_file()}
    (file.parent / "old.crt").write_bytes(before[ca / "ca.crt"])
    (file.parent / "node.crt").write_bytes(before[ca / "n0/certs/node.crt"])
    file.write_text((FILE + TLS).replace("}}\ngroups", "}, n2: {address: 127.0.0.4}}\ngroups"))
    capsys.readouterr()
    assert main(["certs", "--config", str(file)]) == 0
    assert "existing CA" in capsys.readouterr().out
    assert {p: p.read_bytes() for p in before if p.suffix == ".key"} == {
        p: content for p, content in before.items() if p.suffix == ".key"
    }
    assert before[ca / "n0/certs/node.crt"] != (ca / "n0/certs/node.crt").read_bytes()
    assert verify(ca / "n2/certs/node.crt", file.parent / "old.crt")
    assert verify(file.parent / "node.crt", ca / "ca.crt")
    # The new certificate fits the existing key.
    ssl.create_default_context().load_cert_chain(ca / "n0/certs/node.crt", ca / "n0/certs/node.key")


def test_each_run_with_another_ca_than_the_installed_one_warns(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def warns() -> bool:
        assert main(["certs", "--shared", "--config", str(file)]) == 0
        return "uses another CA" in capsys.readouterr().out

    assert not warns()
    shutil.copytree(file.parent / "ca/all/certs", file.parent / "certs")
    assert not warns()
    shutil.rmtree(file.parent / "ca")
    assert [warns(), warns()] == [True, True]


def test_one_directory_serves_all_nodes_and_later_ones(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["certs", "--shared", "--config", str(file)]) == 0
    ca = file.parent / "ca"
    shared = ca / "all/certs"
    assert sorted(path.name for path in ca.iterdir()) == [".gitignore", "all", "ca.crt", "ca.key"]
    assert sorted(path.name for path in shared.iterdir()) == ["ca.crt", "node.crt", "node.key"]
    out = capsys.readouterr().out
    assert out.startswith(f"{shared}: one certificate for n0, n1, valid until ")
    assert (f"backup of {ca}" in out, "To add a node" in out, out.count(f" {shared} ")) == (True, True, 2)

    def list_valid() -> list[bool]:
        return [verify(shared / "node.crt", old_ca, "-verify_ip", f"127.0.0.{last}") for last in (2, 3, 4)]

    old_ca = file.parent / "old.crt"
    old_ca.write_bytes((shared / "ca.crt").read_bytes())
    assert list_valid() == [True, True, False]
    file.write_text((FILE + TLS).replace("}}\ngroups", "}, n2: {address: 127.0.0.4}}\ngroups"))
    assert main(["certs", "--config", str(file)]) == 0
    assert list_valid() == [True, True, True]
    assert not (ca / "n2").exists()


def test_without_tls_in_the_file_it_explains_what_to_write(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text(FILE.replace("127.0.0.", "203.0.113."))
    assert main(["certs", "--config", str(file)]) == 0
    out = capsys.readouterr().out.splitlines()
    create, copy = "ssh root@203.0.113.2 'mkdir -p /etc/yrnode'", f"scp -pr {file.parent}/ca/n0/certs"
    assert f"  {create} && {copy} root@203.0.113.2:/etc/yrnode/" in out
    assert any("tls: /etc/yrnode/certs" in line for line in out)
    assert out[-3:] == ["  systemctl stop yrnode", "  yrnode apply --local", "  systemctl start yrnode"]
    assert main(["certs", "--config", str(file), "-o", "json"]) == 0
    assert set(json.loads(capsys.readouterr().out)) == {"directory", "valid_until", "copy"}


def test_no_other_program_is_needed(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert main(["certs", "--config", str(file)]) == 0


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ("etcd: {external: ['http://h:1']}\n", "yrnode does not run this etcd"),
        ("etcd: {tls: {ca: /a, cert: /b, key: /c}}\n", "of another CA"),
    ],
)
def test_an_error_is_one_line(file: Path, capsys: pytest.CaptureFixture[str], more: str, words: str) -> None:
    file.write_text(FILE + more)
    assert main(["certs", "--config", str(file)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line
    assert not list(file.parent.rglob("*.crt"))


def test_the_printed_command_copies_to_a_path_with_quotes(tmp_path):
    source, destination = tmp_path / "a's/certs", tmp_path / "li's $x/certs"
    source.mkdir(parents=True)
    (source / "node.key").touch(0o600)
    command = _build_copy_command(source, "203.0.113.2", destination)
    subprocess.run(["sh", "-c", f'ssh() {{ sh -c "$2"; }}; {command}'], check=True, timeout=scale(60))
    assert (destination / "node.key").stat().st_mode & 0o777 == 0o600


def test_install_puts_the_default_files_beside_the_cluster_file_and_renews_them(file: Path, capsys) -> None:
    file.write_text(FILE + "state_dir: ./state\n")
    assert main(["certs", "--install", "--config", str(file)]) == 0
    certs = file.parent / "certs"
    out = capsys.readouterr().out
    assert f"Installed in {certs} on n0, n1." in out
    assert ("Then set" in out, "Copy the files" in out, "systemctl stop" in out) == (False, False, False)
    assert (certs / "node.key").stat().st_mode & 0o777 == 0o600
    old_ca = shutil.copy(certs / "ca.crt", file.parent / "old.crt")
    file.write_text(file.read_text().replace("}}\ngroups", "}, n2: {address: 127.0.0.4}}\ngroups"))
    assert main(["certs", "--install", "--config", str(file)]) == 0
    assert verify(certs / "node.crt", old_ca, "-verify_ip", "127.0.0.4")


@pytest.mark.parametrize("has_own_authority", [False, True])
def test_install_keeps_the_files_of_another_authority(file: Path, capsys, has_own_authority: bool) -> None:
    assert main(["certs", "--install", "--config", str(file)]) == 0
    installed = {path: path.read_bytes() for path in (file.parent / "certs").iterdir()}
    shutil.rmtree(file.parent / "ca")
    if has_own_authority:
        assert main(["certs", "--config", str(file)]) == 0
    assert main(["certs", "--install", "--config", str(file)]) == 2
    assert "directory ca" in capsys.readouterr().err
    assert {path: path.read_bytes() for path in installed} == installed
    assert (file.parent / "ca").exists() == has_own_authority
