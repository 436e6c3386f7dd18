"""An operator gives etcd certificates, replaces them, or adds a user. Other clients are rejected."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support.accounts import closed_directory, users_of
from tests.support.certs import make_certs
from tests.support.cluster import RunningCluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, ClusterFile, address, cluster_file, node_file
from tests.support.etcd import ETCD_35, ETCDCTL, PASSWORD, enable_auth, find_executable, post, start_etcd
from tests.support.node import BIN, RunningNode, manage, read_existing, yrnode
from tests.support.releases import use_datasystem
from tests.support.revisions import apply_changes, read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.process import process_table

pytestmark = pytest.mark.long
ETCD = find_executable(ETCD_35)
"""The program itself: the script beside Python needs an interpreter that other users may not reach."""
ETCD_USER = "nobody" if os.geteuid() == 0 and not closed_directory(ETCD) else ""
"""Where it can reach etcd's program: the private keys belong to root."""
PUT = '{"key":"YQ==","value":"YQ=="}'


def test_the_printed_steps_protect_a_cluster_that_has_run_before() -> None:
    with yrnode(node_file(ranks=1, cache=True), ready=True) as node:
        assert "yrnode apply --local" in run_command(node, "certs")
        shutil.copytree(node.dir / "ca/n0/certs", node.dir / "certs")
        assert node.stop() == 0
        apply_changes(node, {"etcd.tls": "./certs"}, "--local")
        node.start()
        config = node.wait_ready()["config"]
        assert (config["revision"], [target for target in config["targets"] if target["pending"]]) == (2, [])
        assert "yrnode apply --local" not in run_command(node, "certs")


def test_certificates_and_a_user(tmp_path: Path) -> None:
    """Nothing restarts for that, and no secret is shown."""
    certs = make_certs(tmp_path)
    secret = tmp_path / "password"
    secret.write_text(f"{PASSWORD}\n")
    access = {
        "etcd.tls": {"ca": certs.ca, "cert": certs.cert("server"), "key": certs.key("server")},
        "etcd.auth": {"user": "node", "password_file": secret},
        "datasystem.args.etcd_cert": certs.cert("cn"),
        "datasystem.args.etcd_key": certs.key("cn"),
    }
    file = node_file(ranks=1, cache=True).changed(access | use_datasystem())
    with yrnode(file) as node:
        before = node.wait_ready()
        port = file["etcd"]["client_port"]

        def call(path: str, body: Mapping[str, Any]) -> object:
            return post(f"https://127.0.0.1:{port}", path, body, 5, certs.context)

        enable_auth(call, "/yrnode/", "/datasystem/")
        node.wait("restarted worker", lambda: node.cli("restart", "worker", "--yes").returncode == 0)
        now = node.wait("new worker", lambda: (s := node.status())["ready"] and has_new_worker(before, s) and s, 90)
        node.wait("etcd", lambda: node.status()["etcd"]["available"])
        assert now["components"]["etcd"]["pid"] == before["components"]["etcd"]["pid"]
        assert now["components"]["rank/serve/0"]["pid"] == before["components"]["rank/serve/0"]["pid"]
        check_password_hidden(node)


def has_new_worker(before: dict[str, Any], now: dict[str, Any]) -> bool:
    return bool(now["components"]["worker"]["instance"] != before["components"]["worker"]["instance"])


def check_password_hidden(node: RunningNode) -> None:
    """No command line, environment, response or file of the node contains the password."""
    texts = [node.get(path)[1] for path in ("/status", "/events?since=0", "/metrics", "/")]
    texts += [node.cli(*words).stdout for words in (["render"], ["render", "-o", "json"], ["status"])]
    texts += [node.tail(), *(p.read_text(errors="replace") for p in node.dir.rglob("*.log"))]
    texts += read_existing(p for p in node.dir.rglob("*.json*") if p.is_file()).values()
    for proc in process_table.list_processes():
        if process_table.read_marks(proc.pid)[1] == str(node.home):
            texts += read_existing(Path(f"/proc/{proc.pid}/{what}") for what in ("cmdline", "environ")).values()
    assert all(texts[:4])
    assert not [text for text in texts if PASSWORD in text]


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
            assert "permission denied" in shown
            assert "grant-permission" in shown
            for command in rejection["advice"]:
                words = shlex.split(command.replace("ROLE", "nodes").replace("=root", f"=root:{PASSWORD}"))
                subprocess.run([BIN / words[0], *words[1:]], check=True, timeout=scale(60))
            node.wait_for_event("etcd", "etcd-writes-accepted")
            assert node.wait_ready(240)["etcd"]["write_rejection"] is None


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


@contextlib.contextmanager
def start_with_certificates(file: ClusterFile) -> Iterator[RunningCluster]:
    """Start the nodes with the certificates of `yrnode certs`."""
    file = file.changed({"etcd.tls": "./certs", "bin.etcd": ETCD})
    if ETCD_USER:
        file = file.changed({"etcd.user": ETCD_USER})
    with manage(RunningCluster(file, list(file["nodes"]), NodeWithCerts), start=False) as found:
        found.dir.chmod(0o711)
        copy_certificates(found)
        found.start()
        yield found


@shared_stack
def cluster() -> Iterator[RunningCluster]:
    with start_with_certificates(cluster_file(2)) as found:
        yield found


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


def check_replaced_certificates(cluster: RunningCluster) -> None:
    """Replace all keys, so that the old certificates no longer work. The nodes must be ready with the same ranks."""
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


def test_a_key_of_one_worker_is_read_from_the_other_and_both_are_ready_with_replaced_certificates() -> None:
    with start_with_certificates(cluster_file(2, cache=True).changed(DEFAULT_WORKER_TIMES)) as nodes:
        nodes.wait_ready()
        done = nodes["n0"].cli("kv-check", "--count", "4", "-o", "json")
        assert done.returncode == 0, done.stderr + done.stdout
        check_replaced_certificates(nodes)
        # A worker with replaced certificates cannot reach etcd, and would use its whole grace period.
        for node in nodes.nodes.values():
            node.kill_everything()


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


def test_replaced_certificates_are_used_without_a_new_daemon(cluster: RunningCluster) -> None:
    check_replaced_certificates(cluster)
