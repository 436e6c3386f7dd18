"""yrnode with other versions of the datasystem, of Python and of etcd, which `make other-versions` installs."""

import json
import os
import re
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.store.conftest import NODE_USER
from tests.support.checkout import copy_checkout
from tests.support.cluster_file import REMOVED, node_file
from tests.support.etcd import WHEEL_ETCD, enable_auth, start_etcds
from tests.support.node import BIN, yrnode
from tests.support.pages import ROOT
from tests.support.releases import locate_datasystem, use_datasystem
from tests.support.waiting import scale, until
from yrnode.programs.base.preflight.versions import is_at_least
from yrnode.store.etcd_member import EtcdMemberClient

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

VERSIONS = ROOT / ".versions"
NEW_ETCD = VERSIONS / "etcd/usr/bin/etcd"


@pytest.mark.parametrize("version", ["0.6.3", "0.8.0", "0.8.1"])
def test_the_datasystem_becomes_ready_and_stores_blocks(version):
    with yrnode(node_file(cache=True).changed({"datasystem.args": REMOVED, **use_datasystem(version)})) as node:
        node.wait_ready(180)
        for name in ("worker", "rank/serve/0"):
            process = psutil.Process(node.pids()[name])
            files = [m.path for p in (process, *process.children(recursive=True)) for m in p.memory_maps()]
            sdk = [Path(file) for file in files if "/yr/datasystem/" in file]
            assert {file.is_relative_to(locate_datasystem(version).resolve()) for file in sdk} == {True}
        for command in ("verify", "kv-check"):
            done = node.cli(command, timeout=120)
            assert done.returncode == 0, done
        assert node.stop() == 0
        assert not node.left()


def make_demo(checkout, version, glibc="2.35"):
    """On a host that has only this Python, a system's one that has no datasystem, and another environment's dscli."""
    programs = checkout / "host"
    programs.mkdir()
    for program in Path("/usr/bin").iterdir():
        if not program.name.startswith(("python", "getconf")):
            (programs / program.name).symlink_to(program)
    (programs / "python3").symlink_to(VERSIONS / "conda-3.14/bin/python3.14")
    (programs / "getconf").write_text(f'#!/bin/sh\n[ "$1" != GNU_LIBC_VERSION ] || echo glibc {glibc}\n')
    (programs / "getconf").chmod(0o755)
    (programs / "dscli").symlink_to(BIN / "dscli")
    env = {name: value for name, value in os.environ.items() if not re.match("MAKE|PYTHON$|CONDA|MAMBA|ARGS", name)}
    env |= {"PATH": str(programs), "PYENV_ROOT": str(programs), "HOME": str(programs)}
    env["CONDA_PREFIX"] = str(VERSIONS / f"conda-{version}")
    argv = ["make", "demo", "ARGS=--once -o json"]
    return subprocess.run(
        argv, cwd=checkout, env=env, capture_output=True, text=True, timeout=scale(800), check=False
    )


@pytest.mark.parametrize(
    ("version", "glibc", "datasystem"),
    [("3.10", "2.35", "0.8.1"), ("3.12", "2.34", "0.8.1"), ("3.13", "2.35", "0.10.1")],
)
def test_the_demo_runs_on_the_python_of_conda_and_leaves_nothing(tmp_path, version, glibc, datasystem):
    done = make_demo(copy_checkout(tmp_path), version, glibc)
    assert done.returncode == 0, done
    packages = tmp_path / f".venv/lib/python{version}/site-packages"
    assert (packages / f"openyuanrong_datasystem-{datasystem}.dist-info").exists()
    report = json.loads(done.stdout)
    assert report["verify"]["external_cache_hits"] > 0
    assert report["left_over"] == []
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    assert [command for command in commands if str(tmp_path) in command] == []


def test_the_demo_runs_without_the_cache_on_python_3_14(tmp_path):
    done = make_demo(copy_checkout(tmp_path), "3.14")
    assert done.returncode == 0, done
    assert "no external KV cache" in done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert "worker" not in report["components"]
    assert report["verify"]["completion"] is True


async def test_a_member_with_users_responds_without_a_quorum(tmp_path):
    assert is_at_least(subprocess.check_output([NEW_ETCD, "--version"], text=True).split()[2], "3.5.28")
    client = EtcdMemberClient(NODE_USER)
    with start_etcds(tmp_path, NEW_ETCD) as (own, *others):
        enable_auth(own.call, "/yrnode/")
        # A user without the role root reads the IDs.
        await until(lambda: client.get_membership(own.url, "/yrnode/id"), 10)
        with pytest.raises(OSError, match="user name is empty"):
            own.call("maintenance/status", {})
        for other in others:
            other.freeze()
        assert await client.is_responding(own.url)
        own.freeze()
        assert not await client.is_responding(own.url)
    await client.close()


def test_apply_accepts_a_patch_of_etcd_and_rejects_an_unsupported_step():
    file = node_file()
    # Its patch is too early for the step to 3.6.
    with yrnode(file.changed({"bin.etcd": WHEEL_ETCD}), ready=True) as node:
        node.wait_for_etcd()
        next_minor = node.dir / "etcd-3.6"
        next_minor.write_text("#!/bin/sh\necho etcd Version: 3.6.14\n")
        next_minor.chmod(0o755)
        pids = node.pids()
        node.config.write_text(str(file.changed({"bin.etcd": next_minor})))
        for command in (["check"], ["apply", "--yes", "--rollout"]):
            done = node.cli(*command, timeout=120)
            assert done.returncode != 0, done
            assert "3.5.26 or later" in " ".join((done.stdout + done.stderr).split()), done
        assert node.pids() == pids
        node.config.write_text(str(file.changed({"bin.etcd": NEW_ETCD})))
        done = node.cli("apply", "--yes", "--rollout", timeout=180)
        assert done.returncode == 0, done
        assert psutil.Process(node.pids()["etcd"]).exe() == str(NEW_ETCD.resolve())
