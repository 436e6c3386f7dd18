"""etcd on several nodes: the command line and checks of a member, and the exit of a removed one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.programs.conftest import BASE, THREE, HostOf, by_name, flags
from tests.support.exits import explain_exit
from yrnode.model.cause import Reason
from yrnode.process.exit import ProcessExit

REMOVED = '{"level":"warn","msg":"server error","error":"the member has been permanently removed from the cluster"}'
HINT = '{"level":"warn","msg":"data-dir used by this member must be removed"}'
DIAL = (
    '{"level":"warn","msg":"peer became inactive (message send to peer failed)","error":"failed to dial fe0 on '
    'Message (the member has been permanently removed from the cluster)"}'
)
LATER = '{"level":"info","msg":"stopped remote peer","remote-peer-id":"fe0a8bd7a2edbb57"}'
FATAL = '{"level":"fatal","msg":"discovery failed","error":"%s","stacktrace":"x"}'
BOUND = FATAL % "listen tcp 127.0.0.1:2379: bind: address already in use"


def test_a_member_of_three(create_host: HostOf) -> None:
    spec = by_name(create_host(THREE, "n1"))["etcd"]
    given = flags(spec.argv)
    assert given["initial-cluster"] == "n0=http://10.0.0.1:2380,n1=http://10.0.0.2:2380,n2=http://10.0.0.3:2380"
    assert given["initial-cluster-state"] == "new"
    assert spec.replicas == 3
    assert [c.name for c in spec.gates] == ["quorum", "write"]
    quorum, read = (next(c for c in spec.checks if c.name == name) for name in ("quorum", "read"))
    assert not quorum.triggers_restart, "a restart of this member does not restore the quorum"
    assert quorum.params == {
        "peer": "http://10.0.0.2:2380",
        "others": {"n0": "http://10.0.0.1:2380", "n2": "http://10.0.0.3:2380"},
        "log": "/var/log/yrnode/etcd.log",
    }
    assert read.params["url"] == "http://10.0.0.2:2379"


def test_a_single_member_has_no_quorum_check(create_host: HostOf) -> None:
    spec = by_name(create_host(BASE))["etcd"]
    assert spec.replicas == 1
    assert [c.name for c in spec.gates] == ["write"]
    assert [(c.params["key"], c.params.get("url")) for c in spec.checks if c.name == "read"] == [
        ("/yrnode/c/probe/n0", None)
    ]


@pytest.mark.parametrize(
    ("lines", "reason", "detail"),
    [
        (
            [REMOVED, HINT, DIAL, LATER],
            Reason.ETCD_MEMBERSHIP,
            "server error: the member has been permanently removed",
        ),
        (
            [FATAL % "member f1f8 has already been bootstrapped"],
            Reason.ETCD_MEMBERSHIP,
            "member f1f8 has already been",
        ),
        (
            [FATAL % "error validating peerURLs {}: member count is unequal"],
            Reason.ETCD_MEMBERSHIP,
            "member count is unequal",
        ),
        # A running member logs the same text about its connections to others.
        ([DIAL, LATER], Reason.EXITED, ""),
        ([DIAL, BOUND], Reason.EXITED, "address already in use"),
    ],
)
def test_a_member_that_its_cluster_has_removed(lines: list[str], reason: Reason, detail: str) -> None:
    cause = explain_exit("etcd", ProcessExit(code=0), True, lines)
    assert cause.reason is reason
    assert detail in cause.detail
    assert cause.is_failure


def test_the_advice_for_damaged_data_depends_on_the_number_of_members() -> None:
    lines = [FATAL % "walpb: crc mismatch"]
    alone, member = (
        explain_exit("etcd", ProcessExit(code=1), True, lines, data_dir=Path("/data"), replicas=n) for n in (1, 3)
    )
    assert alone.reason is member.reason is Reason.DATA_CORRUPTED
    assert "the workers restart" in alone.message
    assert "nothing else restarts" in member.message
