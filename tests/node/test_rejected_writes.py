"""A write that etcd keeps rejecting is in the status and the events, with the commands that help."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from types import SimpleNamespace

import pytest

from tests.support.certs import make_certs
from tests.support.cluster_file import node_file
from tests.support.etcd import PASSWORD, enable_auth, start_etcd
from tests.support.node import BIN, yrnode
from tests.support.releases import use_datasystem
from tests.support.waiting import scale
from yrnode.node import rejected_writes
from yrnode.store.errors import LeaseExpired, StoreRejected, StoreUnavailable

DENIED = StoreRejected("permission denied", code=7)
TOO_LARGE = StoreRejected("request is too large", code=3)


@pytest.mark.parametrize(
    ("attempts", "now", "expected"),
    [
        ({0: DENIED}, 5, None),
        ({0: DENIED, 3: DENIED}, 5, ("a key: permission denied", ("grant",))),
        ({0: DENIED, 3: DENIED, 4: StoreUnavailable("timeout")}, 5, ("a key: permission denied", ("grant",))),
        ({0: TOO_LARGE, 3: TOO_LARGE}, 5, ("a key: request is too large", ())),
        ({0: DENIED, 3: DENIED, 4: None}, 5, None),
        ({0: DENIED, 3: DENIED}, 40, None),
        ({0: LeaseExpired("expired"), 3: LeaseExpired("expired")}, 5, None),
    ],
)
def test_only_a_lasting_rejection_is_reported(monkeypatch, attempts, now, expected):
    writes = rejected_writes.RejectedWrites()
    for at, error in attempts.items():
        monkeypatch.setattr("yrnode.util.failure_counts.time", SimpleNamespace(monotonic=lambda at=at: at))
        with pytest.raises(type(error)) if error else contextlib.nullcontext(), writes.observe("a key"):
            if error:
                raise error
        with writes.observe("another key"):
            pass
    found = writes.find_lasting(now, ["grant"])
    assert (found and (found.message, found.advice)) == expected


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("granted", "write", "cache"),
    [(("/yrnode/",), "start of cache", True), (("/yrnode/roles/", "/datasystem/"), "the revisions", False)],
    ids=["of the cache", "of the revisions"],
)
def test_a_role_without_rights_on_a_prefix(tmp_path, granted, write, cache):
    certs = make_certs(tmp_path)
    (tmp_path / "password").write_text(PASSWORD)
    with start_etcd(tmp_path, extra=["--client-cert-auth"], certs=certs) as etcd:
        enable_auth(etcd.call, *granted)
        access = {
            "etcd.tls": {"ca": certs.ca, "cert": certs.cert("client"), "key": certs.key("client")},
            "etcd.auth": {"user": "node", "password_file": tmp_path / "password"},
        }
        if cache:
            access |= {"datasystem.args.etcd_cert": certs.cert("cn"), "datasystem.args.etcd_key": certs.key("cn")}
            access |= use_datasystem()
        file = node_file(ranks=1, cache=cache, cluster="roles", etcd={"external": [etcd.url]})
        with yrnode(file.changed(access)) as node:
            event = node.wait_for_event("etcd", "etcd-writes-rejected")
            rejection = node.status()["etcd"]["write_rejection"]
            assert re.fullmatch(f"{write}: .*permission denied", rejection["detail"])
            assert rejection["detail"] == event["message"]
            assert re.search(r"^yrnode_etcd_rejects_writes\S* 1", node.get("/metrics")[1], re.MULTILINE)
            shown = node.cli("status").stdout
            print(shown)
            assert "permission denied" in shown
            assert "grant-permission" in shown
            for command in rejection["advice"]:
                words = shlex.split(command.replace("ROLE", "nodes").replace("=root", f"=root:{PASSWORD}"))
                subprocess.run([BIN / words[0], *words[1:]], check=True, timeout=scale(60))
            node.wait_for_event("etcd", "etcd-writes-accepted")
            assert node.wait_ready(240)["etcd"]["write_rejection"] is None
