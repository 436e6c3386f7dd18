"""The permissions of the components' users."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.accounts import opened, system_users
from tests.support.cluster_file import node_file
from tests.support.node import BIN, RunningNode
from tests.support.waiting import scale
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import Account, ComponentSpec
from yrnode.programs.base.preflight import accounts
from yrnode.programs.base.preflight.accounts import (
    DeniedPath,
    evaluate_account_setup,
    evaluate_accounts,
    find_denied_path,
    list_required_paths,
)

ANN = Account("ann", 65534, 65534, (65534,))
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="acts as another user")


def spec(*argv: str, account: Account | None = ANN) -> ComponentSpec:
    return ComponentSpec("router", "router", Tier.ROUTER, argv, {}, Path("/d"), Path("/l"), account=account)


def test_a_user_that_is_missing_or_cannot_be_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "list_missing_capabilities", list)
    gone = spec("x", account=replace(ANN, uid=-1))
    assert [f.message for f in evaluate_account_setup([gone])] == ["router.user: this host has no user ann"]
    assert evaluate_account_setup([spec("x"), spec("x", account=None)]) == []
    monkeypatch.setattr(accounts, "list_missing_capabilities", lambda: ["CAP_SETUID"])
    (found,) = evaluate_account_setup([spec("x")])
    assert "CAP_SETUID" in found.message
    assert "router.user" in found.advice
    assert evaluate_account_setup([spec("x", account=None)]) == []


def test_the_advice_depends_on_the_obstacle() -> None:
    below = evaluate_accounts("router.user", "ann", DeniedPath(Path("/root/venv/bin/python"), Path("/root")))
    assert below.message == "user 'ann' cannot read /root/venv/bin/python"
    assert below.needed.endswith(" /root")
    assert "router.user: root" in below.advice
    key = evaluate_accounts("etcd.user", "ann", DeniedPath(Path("/t/key.pem"), Path("/t/key.pem")))
    assert key.message == "user 'ann' cannot read /t/key.pem"
    assert "chgrp ann and chmod 640" in key.advice
    npu = evaluate_accounts("groups.serve.user", "ann", DeniedPath(Path("/dev/davinci0"), Path("/dev/davinci0")))
    assert npu.advice.endswith("usermod -aG HwHiAiUser ann")
    assert below.blocks_start
    assert key.blocks_start


@pytest.fixture
def place() -> Iterator[Path]:
    """`closed` is like /root: only its owner can enter it. Not in tmp_path, which each run of pytest closes again."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        closed = Path(name) / "closed"
        closed.mkdir(mode=0o700)
        (closed / "python").write_text("")
        (closed / "python").chmod(0o755)
        yield Path(name)


@AS_ROOT
def test_the_first_path_that_is_denied(place: Path) -> None:
    key, script, model = place / "key.pem", place / "proxy", place / "model"
    key.write_text("")
    key.chmod(0o600)
    # Like a virtual environment whose interpreter is a link to a place below /root.
    (place / "python").symlink_to(place / "closed/python")
    script.write_text(f"#!{place}/python\n")
    script.chmod(0o755)
    model.mkdir()
    (model / "a.safetensors").write_text("")
    (model / "b.safetensors").write_text("")
    (model / "b.safetensors").chmod(0o600)

    def denied(*argv: str) -> DeniedPath | None:
        return find_denied_path(ANN, list(list_required_paths(spec(*argv))), [place / "closed"])

    assert denied("/bin/sh", "--flag", "/health", "--port=1") is None
    assert denied(str(script)) == DeniedPath(place / "closed/python", place / "closed")
    assert denied("/bin/sh", f"--key-file={key}") == DeniedPath(key, key)
    assert denied("/bin/sh", "serve", str(model)) == DeniedPath(model / "b.safetensors", model / "b.safetensors")
    # It is enough to reach yrnode's own directories.
    assert find_denied_path(ANN, [], [place / "closed/new/dir"]) == DeniedPath(
        place / "closed/new/dir", place / "closed"
    )


def test_yrnode_refuses_to_start_without_the_capabilities() -> None:
    etcd, *_, ordinary = system_users()
    node = RunningNode(node_file().changed({"etcd.user": etcd}))
    try:
        as_user = ["setpriv", f"--reuid={ordinary}", "--clear-groups", str(BIN / "yrnode"), "run", "--config"]
        words = [*opened(node), *as_user, str(node.config)]
        node.dir.chmod(0o777)
        done = subprocess.run(words, capture_output=True, text=True, timeout=scale(30), check=False)
    finally:
        node.close()
    assert done.returncode == 2, done
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"etcd.user: yrnode cannot start processes as {etcd} without CAP_CHOWN, ")
