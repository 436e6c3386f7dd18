"""What `yrnode check` reports about access to etcd and about certificates."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from yrnode.programs.etcd import host_checks, preflight_certificates
from yrnode.programs.etcd.certificate_authority import issue_certificates

OPEN = CLUSTER.replace(
    "nodes: {n0: {address: 127.0.0.1}}", "nodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}"
)
DAY = preflight_certificates.DAY_S
FILE = Path("/c/node.crt")


@pytest.mark.parametrize(
    ("text", "verdict", "words"),
    [
        (CLUSTER, "good", "from this host only"),
        (CLUSTER.replace("127.0.0.1", "10.0.0.1"), "good", "from this host only"),
        (OPEN, "warning", "http://10.0.0.1:2379 accepts requests without a client certificate"),
        (OPEN, "warning", "any host in the network can run programs as root"),
        (OPEN + "network: {trusted: true}\n", "good", "declares as trusted"),
        (OPEN + "etcd: {tls: /c}\n", "good", "with a client certificate"),
        (OPEN + "etcd: {external: ['http://etcd:2379']}\n", "warning", "http://etcd:2379 accepts"),
        (OPEN + "etcd: {external: ['http://localhost:2379']}\n", "good", "from this host only"),
        (OPEN + "etcd: {external: ['https://etcd:2379'], tls: /c}\n", "good", "with a client certificate"),
    ],
)
def test_access_to_etcd(tmp_path: Path, text: str, verdict: str, words: str) -> None:
    (found,) = host_checks.check_etcd_access(create_context(tmp_path, text))
    assert (found.severity.value, words in f"{found.message}.") == (verdict, True), found
    if verdict == "warning":
        assert "web page" in found.needed
        assert ("yrnode deploy --secure" in found.advice) is ("external" not in text)


@pytest.mark.parametrize(
    ("left", "verdict", "words"),
    [
        (-400 * DAY, "blocker", "expired on 2000-"),
        (0, "blocker", "expired on 2001-09-09"),
        (60, "warning", "expires on 2001-09-09, in 0 days"),
        (1.2 * DAY, "warning", "in 1 day."),
        (29.9 * DAY, "warning", "in 30 days"),
        (30 * DAY, "good", "is valid until 2001-10-09"),
        (3650 * DAY, "good", "is valid until 2011-"),
    ],
)
def test_the_expiry_of_a_certificate(left: float, verdict: str, words: str) -> None:
    now = 1e9
    found = preflight_certificates.evaluate_certificates(FILE, now + left, now, "renew it")
    assert (found.severity.value, words in f"{found.message}.") == (verdict, True), found
    # Running components must be adopted, whatever has expired.
    assert not found.blocks_start


def test_files_of_another_node_or_another_ca(tmp_path: Path) -> None:
    issue_certificates(tmp_path / "ca", {"n0": ["10.0.0.1"], "n1": ["10.0.0.2"]})
    issue_certificates(tmp_path / "other", {"n0": ["10.0.0.1"]})

    def blockers(directory: Path, more: str = "") -> list[str]:
        found = preflight_certificates.check_certificates(
            create_context(tmp_path, OPEN + f"etcd: {{tls: {directory}{more}}}\n")
        )
        return [f.line for f in found if f.severity.value == "blocker"]

    own, of_n1 = tmp_path / "ca/n0", tmp_path / "ca/n1"
    assert blockers(own) == []
    (line,) = blockers(of_n1)
    assert f"{of_n1}/node.crt is for 10.0.0.2," in line
    assert "(10.0.0.1)" in line
    assert blockers(of_n1, ", nodes: [n1]") == [], "a client's address does not matter"
    (own / "ca.crt").write_bytes((tmp_path / "other/ca.crt").read_bytes())
    (line,) = blockers(own)
    assert "not signed by ca.crt" in line


def test_missing_files_and_a_cluster_without_certificates(tmp_path: Path) -> None:
    found = preflight_certificates.check_certificates(create_context(tmp_path, OPEN + f"etcd: {{tls: {tmp_path}}}\n"))
    assert list_severities(found) == ["warning", "warning"]
    assert "ca.crt cannot be read" in found[0].message
    assert list_severities(preflight_certificates.check_certificates(create_context(tmp_path))) == ["not here"]


@pytest.mark.parametrize(("behind_s", "blocked"), [(300, False), (14 * 3600, False), (2 * DAY, True)])
def test_a_node_whose_clock_is_behind(tmp_path, monkeypatch, behind_s, blocked):
    issued_at = time.time() + behind_s
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: issued_at)
        issue_certificates(tmp_path / "ca", {"n0": ["10.0.0.1"]})
    found = preflight_certificates.check_certificates(
        create_context(tmp_path, OPEN + f"etcd: {{tls: {tmp_path}/ca/n0}}\n")
    )
    blockers = [finding for finding in found if finding.severity.value == "blocker"]
    assert ["clock" in blocker.message and "clock" in blocker.advice for blocker in blockers] == [True] * blocked
