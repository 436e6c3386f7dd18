"""Which of a host's programs named etcd is chosen."""

import os
import struct

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import ETCD_34, ETCD_35, WHEEL_ETCD, find_executable, start_etcd
from tests.support.waiting import wait_until
from yrnode.config import programs
from yrnode.config.load import load_cluster
from yrnode.deploy.on_host.inspection import use_copies
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.etcd.etcd_database import DATABASE, read_data_version
from yrnode.programs.etcd.etcd_spec import build_spec
from yrnode.programs.etcd.preflight_upgrade import check_etcd_upgrade
from yrnode.programs.etcd.preflight_version import check_etcd_version
from yrnode.programs.etcd.program_choice import find_drawbacks
from yrnode.programs.specs import create_host


@pytest.fixture(autouse=True)
def _no_deployed_programs(tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "PROGRAMS_DIR", tmp_path / "deployed")


def write_program(path, script="echo etcd Version: 3.5.30"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def create_context(tmp_path, *directories, program="etcd"):
    """PATH begins as in an activated environment."""
    file = tmp_path / "cluster.yaml"
    file.write_text(str(node_file().changed({"bin.etcd": program, "etcd.data_dir": tmp_path / "data"})))
    path = ":".join(map(str, (WHEEL_ETCD.parent, *(tmp_path / name for name in directories))))
    host = create_host(load_cluster(file), "n0", {"PATH": path})
    return PreflightContext(host, [build_spec(host)])


def choose(tmp_path, *directories, **options):
    return create_context(tmp_path, *directories, **options).specs[0].argv[0]


def test_the_wheel_comes_after_the_copy_of_deploy_and_after_path(tmp_path):
    assert choose(tmp_path, "site") == str(WHEEL_ETCD)
    in_path = write_program(tmp_path / "site/etcd")
    assert choose(tmp_path, "site") == in_path
    assert check_etcd_version(create_context(tmp_path, "site"))[0].message == "3.5.30"
    deployed = write_program(tmp_path / "deployed/etcd")
    assert choose(tmp_path, "site") == deployed
    assert choose(tmp_path, "site", program=WHEEL_ETCD) == str(WHEEL_ETCD)


@pytest.mark.parametrize("script", [f'exec {WHEEL_ETCD} "$@"', "exit 127"], ids=["the wheel's", "none"])
def test_a_shim_without_a_good_etcd_behind_it_is_passed_over(tmp_path, script):
    write_program(tmp_path / "shims/etcd", script)
    own = write_program(tmp_path / "site/etcd")
    assert choose(tmp_path, "shims", "site") == own


def test_a_link_to_the_executable_of_the_wheel_is_recognized(tmp_path):
    (tmp_path / "etcd").symlink_to(find_executable(WHEEL_ETCD))
    own = write_program(tmp_path / "site/etcd")
    assert programs.resolve_program(("etcd",), f"{tmp_path}:{tmp_path}/site") == (own,)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_does_not_run_a_program_that_every_user_can_change(tmp_path):
    os.chmod(write_program(tmp_path / "site/etcd", f": >{tmp_path}/ran"), 0o777)
    assert choose(tmp_path, "site") == str(WHEEL_ETCD)
    assert not (tmp_path / "ran").exists()


def test_advice_has_the_path_of_an_etcdctl_that_the_wheel_hides(tmp_path, monkeypatch):
    own = write_program(tmp_path / "etcdctl")
    monkeypatch.setenv("PATH", f"{WHEEL_ETCD.parent}:{tmp_path}")
    assert programs.name_etcdctl() == own
    monkeypatch.setenv("PATH", f"{tmp_path}:{WHEEL_ETCD.parent}")
    assert programs.name_etcdctl() == "etcdctl"


@pytest.mark.parametrize(
    ("installed", "data", "last", "chosen"),
    [
        ("3.4.23 3.5.1", "", "", "3.4.23"),
        ("3.7.4 3.5.1", "", "3.5.1", "3.7.4"),
        ("3.5.16 3.5.1", "3.5.0", "", "3.5.16"),
        ("3.4.23 3.5.1", "3.5.0", "", "3.5.1"),
        ("3.4.23 3.5.1", "3.5.0", "3.5.16", "3.5.1"),
        ("3.4.23 3.5.16 3.5.1", "3.5.0", "3.5.1", "3.5.16"),
        ("3.7.4 3.5.1", "3.5.0", "3.5.30", "3.5.1"),
        # The step to 3.6 needs 3.5.26, and there is no way back.
        ("3.6.17 3.5.1", "3.5.0", "", "3.5.1"),
        ("3.6.17 3.5.1", "3.5.0", "3.5.1", "3.5.1"),
        ("3.6.17 3.5.16 3.5.1", "3.5.0", "3.5.16", "3.5.16"),
        # The operator has upgraded the host's etcd in place.
        ("3.6.17 3.5.1", "3.5.0", "3.5.30", "3.6.17"),
        ("3.6.17 3.5.1", "3.5.0", "3.5.16", "3.6.17"),
        # The wheel was installed later.
        ("3.4.23 3.5.1", "3.4.0", "", "3.4.23"),
        ("3.6.17 3.5.1", "3.6.0", "", "3.6.17"),
        ("3.4.23 silent", "3.5.0", "3.5.1", "silent"),
    ],
)
def test_the_data_limit_the_choice(installed, data, last, chosen):
    assert min(installed.split(), key=lambda version: find_drawbacks(version, data, last)) == chosen


@pytest.mark.skipif(not ETCD_34.exists(), reason="needs Debian's etcd 3.4")
def test_real_data_decide_and_the_check_names_a_program_that_cannot_open_them(tmp_path):
    with start_etcd(tmp_path, ETCD_34) as etcd:
        wait_until(lambda: read_data_version(tmp_path / "data") == "3.4.0")
        assert choose(tmp_path, ETCD_34.parent) == str(ETCD_34)
        etcd.argv[0] = str(ETCD_35)
        etcd.restart()
        wait_until(lambda: read_data_version(tmp_path / "data") == "3.5.0")
        etcd.stop()
        assert choose(tmp_path, ETCD_34.parent) == str(WHEEL_ETCD)
        assert check_etcd_upgrade(create_context(tmp_path, ETCD_34.parent)) == []
        (finding,) = check_etcd_upgrade(create_context(tmp_path, program=ETCD_34))
        assert (finding.severity, finding.advice.partition(";")[0]) == ("blocker", "install the latest etcd 3.5")
        etcd.argv[0] = str(ETCD_34)
        with pytest.raises(AssertionError, match="downgrade"):
            etcd.start()


def build_database(child):
    """Its root in page 2 is a branch that leads to `child`. Page 3 is a leaf."""
    meta = struct.pack("=24xI4xQ24xQ", 128, 2, 1)
    pages = (
        meta,
        meta,
        struct.pack("=8xHHI8xQ", 1, 1, 0, child),
        struct.pack("=8xHHI", 2, 1, 0) + b"clusterVersion3.6.0",
    )
    return b"".join(page.ljust(128, b"\0") for page in pages)


@pytest.mark.parametrize(
    ("content", "version"),
    [
        (build_database(3), "3.6.0"),
        (build_database(2), ""),
        (build_database(2**63), ""),
        (b"", ""),
        (bytes(9000), ""),
        (b"\xff" * 9000, ""),
    ],
    ids=["branch", "cycle", "beyond the end", "empty", "zeros", "ones"],
)
def test_large_and_damaged_databases(tmp_path, content, version):
    (tmp_path / DATABASE).parent.mkdir(parents=True)
    (tmp_path / DATABASE).write_bytes(content)
    assert read_data_version(tmp_path) == version


@pytest.mark.parametrize(("version", "chosen"), [("3.6.17", "copy"), ("3.4.23", "site")])
def test_deploy_checks_the_program_that_the_daemon_will_choose(tmp_path, monkeypatch, version, chosen):
    database = tmp_path / "data" / DATABASE
    database.parent.mkdir(parents=True)
    database.write_bytes(build_database(3))
    write_program(tmp_path / "site/etcd", "echo etcd Version: 3.6.1")
    write_program(tmp_path / "copy/etcd", f"echo etcd Version: {version}")
    monkeypatch.setenv("PATH", str(tmp_path / "site"))
    cluster = use_copies(create_context(tmp_path).host.cluster, {"etcd": tmp_path / "copy/etcd"})
    assert build_spec(create_host(cluster, "n0", dict(os.environ))).argv[0] == str(tmp_path / chosen / "etcd")
