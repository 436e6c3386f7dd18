"""Two nodes whose etcd requires certificates of `yrnode certs`: everything works, and other clients are rejected."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.accounts import closed_directory, users_of
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, ClusterFile, address, cluster_file
from tests.support.etcd import ETCD_35, ETCDCTL, find_executable
from tests.support.node import RunningNode
from tests.support.revisions import read_file
from tests.support.waiting import scale

pytestmark = pytest.mark.long
ETCD = find_executable(ETCD_35)
"""The program itself: the script beside Python needs an interpreter that other users may not reach."""
ETCD_USER = "nobody" if os.geteuid() == 0 and not closed_directory(ETCD) else ""
"""Where it can reach etcd's program: the private keys belong to root."""
PUT = '{"key":"YQ==","value":"YQ=="}'


class NodeWithCerts(RunningNode):
    """Has a cluster file and certificates of its own, as on a machine of its own."""

    def __init__(self, file: ClusterFile, name: str, where: Path) -> None:
        super().__init__(file, name, where)
        self.config = where / name / "cluster.yaml"
        self.config.parent.mkdir()
        kinds = ("state", "run", "log")
        directories = {f"nodes.{node}.{kind}_dir": where / node / kind for node in file["nodes"] for kind in kinds}
        self.config.write_text(str(file.changed(directories)))
        self._which = ("--config", str(self.config), "--node", name)


@pytest.fixture(scope="module")
def cluster() -> Iterator[RunningCluster]:
    file = cluster_file(2, cache=True).changed({"etcd.tls": "./certs", "bin.etcd": ETCD, **DEFAULT_WORKER_TIMES})
    if ETCD_USER:
        file = file.changed({"etcd.user": ETCD_USER})
    found = RunningCluster(file, ["n0", "n1"], NodeWithCerts)
    found.dir.chmod(0o711)
    try:
        copy_certificates(found)
        found.start()
        found.wait_ready()
        yield found
        # A worker with replaced certificates cannot reach etcd, and would use its whole grace period.
        for node in found.nodes.values():
            node.kill_everything()
    finally:
        found.close()


def copy_certificates(cluster: RunningCluster) -> None:
    done = cluster["n0"].cli("certs", "-o", "json")
    assert done.returncode == 0, done.stderr
    for name in cluster.nodes:
        shutil.copytree(cluster.dir / "n0/ca" / name / "certs", cluster.dir / name / "certs", dirs_exist_ok=True)


def endpoint(cluster: RunningCluster) -> str:
    file = read_file(cluster["n0"])
    return f"https://{address(0)}:{file['etcd']['client_port']}"


def curl(cluster: RunningCluster, *words: str) -> int:
    """Send the request that a web page can send without a preflight request. Return the exit code."""
    ca = str(cluster.dir / "n1/certs/ca.crt")
    url = f"{endpoint(cluster)}/v3/kv/put"
    command = ["curl", "-s", "--fail", "-m", "5", "--noproxy", "*", "--cacert", ca, *words]
    return subprocess.run([*command, "-H", "Content-Type: text/plain", "-d", PUT, url], check=False).returncode


def etcdctl(cluster: RunningCluster, *words: str) -> subprocess.CompletedProcess[str]:
    ca = f"--cacert={cluster.dir}/n1/certs/ca.crt"
    command = [str(ETCDCTL), f"--endpoints={endpoint(cluster)}", "--command-timeout=2s", ca, *words]
    return subprocess.run([*command, "put", "a", "b"], capture_output=True, text=True, timeout=scale(20), check=False)


def test_only_clients_with_a_certificate_can_write(cluster: RunningCluster) -> None:
    own = cluster.dir / "n1/certs"
    assert curl(cluster) != 0
    assert etcdctl(cluster).returncode != 0
    assert curl(cluster, "--cert", str(own / "node.crt"), "--key", str(own / "node.key")) == 0
    assert etcdctl(cluster, f"--cert={own}/node.crt", f"--key={own}/node.key").returncode == 0


@pytest.mark.skipif(not ETCD_USER, reason="another user cannot reach the programs")
def test_etcd_reads_its_key_as_its_own_user(cluster: RunningCluster) -> None:
    assert users_of(cluster["n0"].pids())["etcd"] == ETCD_USER
    assert (cluster.dir / "n0/certs/node.key").stat().st_uid == 0


def test_a_key_of_one_worker_is_read_from_the_other(cluster: RunningCluster) -> None:
    done = cluster["n0"].cli("kv-check", "--count", "4", "-o", "json", timeout=60)
    assert done.returncode == 0, done.stderr + done.stdout


def test_replaced_certificates_are_used_without_a_new_daemon(cluster: RunningCluster) -> None:
    """All keys are new, so the old certificates no longer work."""
    shutil.rmtree(cluster.dir / "n0/ca")
    copy_certificates(cluster)
    before = cluster.pids()
    assert cluster["n0"].cli("restart", "etcd", "--yes").returncode == 0
    cluster.wait("a new etcd", lambda: cluster["n0"].pids().get("etcd") not in (None, before["n0 etcd"]))
    cluster.wait_ready()
    cluster.wait(
        "etcd on all nodes", lambda: all(node.status()["etcd"]["available"] for node in cluster.nodes.values())
    )
    assert cluster.pids("rank") == {name: pid for name, pid in before.items() if "rank" in name}
