"""The user that each component runs as, from the cluster file and the users of the host."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

import pytest

from tests.programs.conftest import HostOf, by_name
from yrnode.model.spec import Account
from yrnode.programs.base.spec import account

FILE = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}}}
etcd: {{{etcd}}}
groups:
  a: {{{a}ranks: {{n0: 1}}, model: /models/m, kv_connector: {{ascend_store: {{}}}}}}
  b: {{{b}ranks: {{n0: 1}}, model: /models/m, port: 7000, devices: {{n0: [1]}}}}
router: {{{router}node: n0, kind: vllm-router, groups: [a]}}
"""


@pytest.fixture
def users(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, int]:
    """A host with these users, where yrnode runs as root. Only `ann` has a home directory."""
    found = {"root": 0, "yrnode-etcd": 901, "yrnode-router": 902, "ann": os.geteuid() or 903, "bob": 904}
    homes = {"ann": str(tmp_path)}
    os.chown(tmp_path, found["ann"], -1)

    def get_user(name: str) -> pwd.struct_passwd:
        uid = found[name]
        return pwd.struct_passwd((name, "x", uid, uid + 1000, "", homes.get(name, "/nonexistent"), "/bin/sh"))

    monkeypatch.setattr(account.pwd, "getpwnam", get_user)
    monkeypatch.setattr(account.os, "getgrouplist", lambda name, gid: [gid, 1000])
    monkeypatch.setattr(account.os, "geteuid", lambda: 0)
    monkeypatch.setattr(account, "list_missing_capabilities", list)
    return found


def text(etcd: str = "", router: str = "", a: str = "", b: str = "") -> str:
    words = {"etcd": etcd, "router": router, "a": a, "b": b}
    return FILE.format(**{key: f"user: {user}, " if user else "" for key, user in words.items()})


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ({}, {"etcd": "yrnode-etcd", "router": "yrnode-router", "relay": "yrnode-router"}),
        ({"etcd": "root", "router": "root"}, {}),
        (
            {"etcd": "bob", "router": "ann", "a": "ann"},
            {"etcd": "bob", "router": "ann", "relay": "ann", "rank/a/0": "ann"},
        ),
        (
            {"a": "nosuch"},
            {"etcd": "yrnode-etcd", "router": "yrnode-router", "relay": "yrnode-router", "rank/a/0": "nosuch"},
        ),
    ],
)
def test_the_user_of_each_component(
    create_host: HostOf, users: dict[str, int], written: dict[str, str], expected: dict[str, str]
) -> None:
    specs = by_name(create_host(text(**written)))
    assert {name: s.account.name for name, s in specs.items() if s.account} == expected


def test_defaults_need_the_user_and_the_capabilities(
    create_host: HostOf, users: dict[str, int], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    del users["yrnode-etcd"]
    assert [n for n, s in by_name(create_host(text())).items() if s.account] == ["router", "relay"]
    private = tmp_path / "private"
    private.mkdir(mode=0o700)
    trial = f"{text()}state_dir: {private}/state"
    assert [n for n, s in by_name(create_host(trial)).items() if s.account] == []
    monkeypatch.setattr(account, "list_missing_capabilities", lambda: ["CAP_SYS_PTRACE"])
    assert [n for n, s in by_name(create_host(text())).items() if s.account] == []


def test_ids_groups_and_environment_follow_the_user(
    create_host: HostOf, users: dict[str, int], tmp_path: Path
) -> None:
    host = create_host(text(a="ann", b="bob"))
    specs = by_name(host)
    ann, bob = specs["rank/a/0"], specs["rank/b/0"]
    assert ann.account == Account("ann", users["ann"], users["ann"] + 1000, (users["ann"] + 1000, 1000))
    names = ("HOME", "USER", "LOGNAME", "SHELL")
    assert [ann.env[n] for n in names] == [str(tmp_path), "ann", "ann", "/bin/sh"]
    # a user without a home directory of its own
    assert bob.env["HOME"] == str(host.get_working_dir("rank/b/0"))
    assert specs["worker"].env["HOME"] == "/root"
    assert specs["worker"].clients == (users["ann"], users["bob"])
    assert by_name(create_host(text()))["worker"].clients == ()
