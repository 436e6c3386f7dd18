"""The check `quorum` names the error with which two real members of etcd reject each other."""

import contextlib
import json
import re
from dataclasses import replace
from datetime import datetime, timezone

import pytest

from tests.programs.checks.conftest import SUBJECT, create_context
from tests.support.etcd import ETCD_34, ETCD_35, Etcd, free_ports
from tests.support.waiting import until
from yrnode.model.spec import CheckSpec
from yrnode.programs.etcd import rejections
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.programs.etcd.certificate_signing import read_key, sign_node
from yrnode.programs.etcd.member_checks import EtcdQuorumCheck
from yrnode.programs.etcd.rejections import LoggedRejections, describe_refusals
from yrnode.store.credentials import Credentials
from yrnode.store.etcd_member import EtcdMemberClient

LONG_AGO = (datetime(2001, 1, 1, tzinfo=timezone.utc), datetime(2002, 1, 1, tzinfo=timezone.utc))


def get_credentials(directory):
    return Credentials(directory / "ca.crt", directory / "node.crt", directory / "node.key")


def create_member(directory, binary, peer_ports, at):
    """It has the certificates in its directory."""
    files = get_credentials(directory)
    own = {"trusted-ca-file": files.ca, "cert-file": files.cert, "key-file": files.key}
    member = Etcd(
        directory, binary, [f"--peer-{name}={file}" for name, file in own.items()], *free_ports(1), peer_ports, at=at
    )
    for port in peer_ports:
        member.argv = [word.replace(f"http://127.0.0.1:{port}", f"https://127.0.0.1:{port}") for word in member.argv]
    return member


def use_another_ca(directory, _member):
    issue_certificates(directory / "other", {"../n1": []})


def expire_certificate(directory, _member):
    keys = read_key(directory / "n1/node.key"), read_key(directory / "ca.key")
    (directory / "n1/node.crt").write_bytes(sign_node(keys[0], [], keys[1], LONG_AGO))


def use_another_cluster(_directory, member):
    member.argv.append("--initial-cluster-token=other")


@pytest.mark.long
@pytest.mark.parametrize("binary", [ETCD_35, pytest.param(ETCD_34, marks=pytest.mark.release)], ids=["3.5", "3.4"])
@pytest.mark.parametrize(
    ("spoil", "logged", "refusal"),
    [
        (use_another_ca, "x509: certificate signed by unknown authority", "TLS with n1: certificate verify failed"),
        (expire_certificate, "x509: certificate has expired", "TLS with n1: .*certificate has expired"),
        (use_another_cluster, "cluster ID mismatch", "$"),
    ],
)
async def test_a_rejection_is_named(tmp_path, binary, spoil, logged, refusal):
    issue_certificates(tmp_path, {"n0": [], "n1": []})
    ports = free_ports(2)
    own, other = (create_member(tmp_path / f"n{at}", binary, ports, at) for at in range(2))
    spoil(tmp_path, other)
    own_url, other_url = (f"https://127.0.0.1:{port}" for port in ports)
    client = EtcdMemberClient(get_credentials(tmp_path / "n0"))
    params = {"peer": own_url, "others": {"n1": other_url}, "log": str(own.log)}
    spec = CheckSpec("quorum", period_s=1.0, timeout_s=3.0, params=params)
    check = EtcdQuorumCheck(spec, replace(create_context(), member_client=client))

    async def find_rejection():
        result = await check.probe(SUBJECT)
        return "no quorum" in result.detail and logged in result.detail and result

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        for member in (own, other):
            stack.callback(member.kill)
            member.start(wait=False)
        assert (await until(find_rejection, 40)).measurements.keys() == {"waits", "rejected_s"}
        # Before its first start, a member has no log, and only the daemon's queries show the reason.
        assert re.match(refusal, describe_refusals(client, {"n1": other_url}))
        other.kill()
        await client.query_peer_port(other_url)
        assert describe_refusals(client, {"n1": other_url}) == ""


@pytest.mark.long
async def test_a_node_whose_own_certificate_is_refused_reports_that(tmp_path):
    issue_certificates(tmp_path, {"n0": [], "n1": []})
    expire_certificate(tmp_path, None)
    ports = free_ports(1)
    member = create_member(tmp_path / "n0", ETCD_35, ports, 0)
    url = f"https://127.0.0.1:{ports[0]}"
    client = EtcdMemberClient(get_credentials(tmp_path / "n1"))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        stack.callback(member.kill)
        member.start()

        async def is_named():
            assert await client.query_peer_port(url) is None
            return re.match("TLS with n0: .*alert.*certificate", describe_refusals(client, {"n0": url}))

        await until(is_named)


def format_entry(error, message="rejected connection on peer endpoint"):
    return json.dumps({"level": "warn", "msg": message, "remote-addr": "10.0.0.11:40000", "error": error}) + "\n"


def test_only_the_most_telling_recent_rejection_between_members_counts(tmp_path, monkeypatch):
    address = 'tls: "10.0.0.11" does not match any of DNSNames ["localhost"]'
    log = tmp_path / "etcd.log"
    log.write_text(format_entry("x509: certificate signed by unknown authority"))
    reader = LoggedRejections(log, "instance")

    def read_after(*entries):
        with log.open("a") as file:
            file.writelines(entries)
        return reader.read_rejection()

    assert read_after() == "", "the entry is older than the fault"
    scans = map(format_entry, ("EOF", "tls: first record does not look like a TLS handshake"))
    client = format_entry("x509: certificate has expired", "rejected connection on client endpoint")
    assert read_after(*scans, client, "x509: not JSON\n") == ""
    found = read_after(
        format_entry(f"{address} (lookup: i/o timeout)"), format_entry("remote error: tls: bad certificate")
    )
    assert found.startswith(f"etcd logs: rejected connection on peer endpoint: {address}; run yrnode restart etcd")
    assert read_after() == found
    monkeypatch.setattr(rejections, "SHOWN_S", 0.0)
    assert read_after() == ""
