"""A new cluster's etcd has certificates, although its file names none."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess

import psutil
import pytest

from tests.support import netns
from tests.support.cluster import cluster
from tests.support.cluster_file import DEFAULT_SECURITY, address, cluster_file, fake_group, free_everywhere, node_file
from tests.support.etcd import ETCD_35, encoded, post
from tests.support.etcd_nodes import NODES, has_all_members
from tests.support.node import BIN, RunningNode, manage, yrnode
from tests.support.revisions import apply_changes, read_file, run_command
from tests.support.waiting import scale
from yrnode.model.named_key import NamedKey
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.store import codec
from yrnode.store.keys import ClusterKeys

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


def is_etcd_open(node: RunningNode, host: str) -> bool:
    try:
        post(f"http://{host}:{read_file(node)['etcd']['client_port']}", "kv/range", {"key": encoded("/yrnode/")})
    except OSError:
        return False
    return True


def run_etcdctl(node: RunningNode, *words: str) -> str:
    return run_command(node, "etcdctl", *words)


def list_listeners(node: RunningNode) -> set[str]:
    processes = map(psutil.Process, (node.process.pid, node.pids()["etcd"]))
    return {c.laddr.ip for p in processes for c in p.net_connections() if c.status == psutil.CONN_LISTEN}


def test_a_single_node_creates_its_own_and_keeps_them_through_a_rollback():
    user = {"etcd.user": "nobody"} if os.geteuid() == 0 else {}
    file = node_file(1).changed(DEFAULT_SECURITY | user)
    with yrnode(file, start=False) as node:
        node.dir.chmod(0o711)
        assert "etcd access: with a client certificate" in re.sub(" +", " ", node.cli("check", "--quick").stdout)
        node.start()
        node.wait_ready()
        assert not is_etcd_open(node, "127.0.0.1")
        assert list_listeners(node) == {"127.0.0.1"}
        assert sorted(path.name for path in (node.home / "certs").iterdir()) == ["ca.crt", "node.crt", "node.key"]
        run_etcdctl(node, "put", "/mine", "kept")
        run_etcdctl(node, "snapshot", "save", str(node.dir / "etcd.db"))
        assert (node.dir / "etcd.db").stat().st_size

        # A single node takes no named key from its etcd, because before `--secure` every user could write one.
        named_key = ClusterKeys(file["cluster"]).named_keys + "0" * 64
        run_etcdctl(node, "put", named_key, codec.encode(NamedKey("x")).decode())
        # The daemon has read the key when it has read this later change.
        apply_changes(node, {"restarts.max_delay": "7s"})
        assert "no named keys" in run_command(node, "keys", "list")

        run_command(node, "apply", "--revision", "1")
        assert "loses its default certificates" in apply_changes(node, {"network.trusted": True}, code=2)
        assert node.stop() == 0
        (node.home / "certs/node.crt").write_text("damaged")
        node.start()
        assert node.wait_ready()["config"]["revision"] == 3
        assert not is_etcd_open(node, "127.0.0.1")
        assert run_etcdctl(node, "get", "/mine", "--print-value-only") == "kept\n"


def add_second_addresses(nodes):
    """The kernel takes the first address of a subnet as the source of a connection, and no certificate has that."""
    for at, node in enumerate(nodes.nodes.values()):
        node.namespace.run("ip", "address", "flush", "dev", "eth0")
        for each in (netns.address(at + 10), netns.address(at)):
            node.namespace.run("ip", "address", "add", f"{each}/24", "dev", "eth0")


def test_several_nodes_are_refused_until_the_named_command_has_run():
    """Then they get a quorum, although each host has a second address."""
    file = cluster_file(3, at=netns.address, first=7000).changed({**DEFAULT_SECURITY, "etcd.nodes": NODES})
    with manage(netns.NetCluster(file, NODES)) as nodes:
        # They search at the same time, and must not take each other for an existing cluster.
        assert [node.process.wait(scale(60)) for node in nodes.nodes.values()] == [2, 2, 2]
        (refusal,) = nodes["n1"].output.read_text().splitlines()
        assert not nodes["n1"].home.exists()
        program, *words = shlex.split(refusal.split("`")[1])
        command = [*nodes["n1"].namespace.prefix, BIN / program, *words]
        printed = subprocess.check_output(command, text=True, timeout=scale(60))
        # The other nodes have no sshd, but share the directory.
        assert f"Installed in {nodes.dir}/certs on n1." in printed
        assert printed.count("NOT installed on") == printed.count("scp -pr") == 2
        add_second_addresses(nodes)
        nodes.start()
        nodes.wait_ready()
        with nodes["n2"].namespace.entered():
            assert not any(is_etcd_open(nodes["n0"], netns.address(i)) for i in range(3))
            assert run_etcdctl(nodes["n2"], "member", "list").count("started") == 3

        nodes["n0"].kill_everything()
        shutil.rmtree(nodes["n0"].home)
        nodes["n0"].start()
        nodes.wait("three members", lambda: has_all_members(nodes), 120)


def describe_rejections(node: RunningNode) -> str:
    problems = node.status().get("problems", ())
    return " ".join(problem["detail"] for problem in problems if problem["kind"] == "etcd-members-rejected")


def test_the_status_shows_why_members_reject_each_other():
    changes = {"etcd.args": {"experimental-peer-skip-client-san-verification": "false"}, "bin.etcd": ETCD_35}
    rejection = re.compile(r'"10\.77\.0\.1[123]" does not match any of')
    file = cluster_file(3, at=netns.address, first=7000).changed({**DEFAULT_SECURITY, "etcd.nodes": NODES, **changes})
    with manage(netns.NetCluster(file, NODES), start=False) as nodes:
        add_second_addresses(nodes)
        issue_certificates(nodes.dir / "ca", {"../certs": list(map(netns.address, range(3)))})
        nodes.start()
        nodes.wait("etcd's error", lambda: rejection.search(describe_rejections(nodes["n0"])), 60)
        with nodes["n0"].namespace.entered():
            assert rejection.search(nodes["n0"].cli("status").stdout)

        # A member without data does not start, so only its daemon sees the refusal.
        nodes["n2"].kill_everything()
        shutil.rmtree(nodes["n2"].home)
        issue_certificates(nodes.dir / "other-ca", {"../certs": list(map(netns.address, range(3)))})
        nodes["n2"].start()
        nodes.wait("the refusal", lambda: "TLS with n" in describe_rejections(nodes["n2"]), 60)


def test_nodes_on_one_machine_need_no_command():
    with cluster(cluster_file(2).changed(DEFAULT_SECURITY), 2, start=False) as nodes:
        assert nodes["n1"].cli("check", "--quick").returncode == 0
        nodes.start()
        nodes.wait_ready()
        assert not is_etcd_open(nodes["n0"], address(0))


def test_a_single_node_gets_a_second_one():
    file = cluster_file(2).changed({**DEFAULT_SECURITY, "groups.serve.ranks": {"n0": 1}})
    second = {"nodes.n1": file["nodes"].pop("n1"), "groups.other": fake_group({"n1": 1}, free_everywhere(2))}
    with cluster(file, 1, ready=True) as nodes:
        first = nodes["n0"]
        run_etcdctl(first, "put", "/mine", "kept")
        assert "yrnode certs --install" in apply_changes(first, second, code=2)
        assert "yrnode apply --local\n" in run_command(first, "certs", "--install")
        assert first.stop() == 0
        run_command(first, "apply", "--local")
        nodes.nodes["n1"] = RunningNode(read_file(first), "n1", nodes.dir)
        nodes.start()
        nodes.wait_ready()
        assert not is_etcd_open(first, address(0))
        assert run_etcdctl(nodes["n1"], "get", "/mine", "--print-value-only") == "kept\n"
