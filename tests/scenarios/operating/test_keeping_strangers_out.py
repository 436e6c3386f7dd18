"""Real daemons and nftables keep a stranger from the inner ports, and never the cluster itself."""

import contextlib
import json
import os
import pwd
import signal
import socket
import stat
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.support import netns
from tests.support.accounts import opened, shared_memory, system_users
from tests.support.cluster_file import REMOVED, cluster_file
from tests.support.node import manage
from tests.support.rank_client import ask
from tests.support.releases import LAST_RELEASE
from tests.support.revisions import apply_changes, change_file, run_command
from tests.support.several_routers import find_programs
from tests.support.waiting import scale
from tests.upgrade.upgraded_node import UpgradedNode, list_pending
from yrnode.config.port_filter import FILTER_GROUPS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
N0, N1, STRANGER = netns.address(0), netns.address(1), netns.address(9)
SECOND, IPV6 = "10.78.0.{}", "fd77::{}"
RANK_PORT, POOL_PORT, OWN_PORT = 21004, 22001, 22002
LISTENER = """
import socket, sys, time
server = socket.create_server(("::", int(sys.argv[1])), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1)
while True:
    server.accept()[0].close()
"""
DEVICE_GROUP = 4711


def create_file(**changes):
    """A pool's master, whose port is an inner one, and a program of the operator run on n0."""
    services = {
        name: {"argv": [sys.executable, "-c", f"{LISTENER}#{mark}", port], "nodes": ["n0"]}
        for name, port, mark in (("pool", POOL_PORT, "MetaService.main"), ("own", OWN_PORT, ""))
    }
    file = cluster_file(2, at=netns.address, first=21000, services=services)
    return file.changed({"network.filter": REMOVED, "bin.nft": find_programs()["nft"], **changes})


def create_cluster(file, kind=netns.NetNode):
    cluster = netns.NetCluster(file, ["n0", "n1"], kind)
    cluster.switch.add_host("stranger", STRANGER)
    for number, host in zip((1, 2, 10), cluster.switch.nodes.values(), strict=True):
        host.run("ip", "address", "add", f"{SECOND.format(number)}/24", "dev", "eth0")
        host.run("ip", "address", "add", f"{IPV6.format(number)}/64", "dev", "eth0", "nodad")
    return cluster


def connects(cluster, source, address, port, seconds=1.5):
    with cluster.switch.nodes[source].entered():
        try:
            socket.create_connection((address, port), seconds).close()
        except TimeoutError:
            return False
    return True


def wait_until_open(cluster, source, port):
    """At each address of n0, so that each address of the source is used."""
    for address in (N0, SECOND.format(1), IPV6.format(1)):
        cluster.wait(f"a connection to {address}", lambda address=address: connects(cluster, source, address, port))


def assert_closed(cluster):
    for address in (N0, SECOND.format(1), IPV6.format(1)):
        assert not connects(cluster, "stranger", address, POOL_PORT)


def run_nft(cluster, name, command):
    words = [*cluster.switch.nodes[name].prefix, find_programs()["nft"], command]
    return subprocess.check_output(words, text=True, timeout=scale(10))


def find_problem(node, kind):
    return next((json.dumps(each) for each in node.status().get("problems", ()) if each["kind"] == kind), "")


def flood(cluster):
    """Return how many of many connections succeed. They fill the listener's queue, which then sends SYN cookies."""
    with cluster.switch.nodes["stranger"].entered(), contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(200)]
        for each in sockets:
            each.setblocking(False)
            each.connect_ex((N0, POOL_PORT))
        assert not connects(cluster, "stranger", N0, POOL_PORT, 4)
        return sum(each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\x01" for each in sockets)


def test_only_the_cluster_reaches_the_inner_ports():
    with manage(create_cluster(create_file()), ready=True) as cluster:
        n0, n1 = cluster["n0"], cluster["n1"]
        pids = cluster.pids()
        wait_until_open(cluster, "n1", POOL_PORT)
        wait_until_open(cluster, "stranger", OWN_PORT)
        assert connects(cluster, "stranger", N0, RANK_PORT, scale(10))
        assert not n0.status()["problems"]
        assert_closed(cluster)
        assert flood(cluster) == 0
        groups = {name: psutil.Process(pid).gids().effective for name, pid in n0.pids().items()}
        assert groups["rank/serve/0"] == groups["service/pool"] != groups["service/own"] == groups["etcd"] == 0

        # Every node shows the source, and how to allow it.
        n1.wait("all sources", lambda: IPV6.format(10) in find_problem(n1, "dropped-connections"))
        assert all(text in find_problem(n1, "dropped-connections") for text in (STRANGER, "22001", "network.allow"))
        apply_changes(n0, {"network.allow": [STRANGER, "10.78.0.0/24", "fd77::/64"]})
        wait_until_open(cluster, "stranger", POOL_PORT)
        n0.wait("the problem's end", lambda: not n0.status()["problems"])
        apply_changes(n0, {"network.allow": REMOVED})
        n0.wait("the closed port", lambda: not connects(cluster, "stranger", N0, POOL_PORT))

        run_nft(cluster, "n0", "flush ruleset")
        assert "was removed" in n0.wait("the report", lambda: find_problem(n0, "port-filter"))
        assert_closed(cluster)
        assert cluster.pids() == pids

        n0.kill()
        assert_closed(cluster)
        wait_until_open(cluster, "n1", POOL_PORT)

        # After a reboot, n0 still has the other addresses of a node that is absent.
        n1.kill_everything()
        n0.kill_everything()
        run_nft(cluster, "n0", "flush ruleset")
        n0.start()
        n0.wait("the pool", lambda: n0.component("service/pool").get("state") == "ready")
        wait_until_open(cluster, "n1", POOL_PORT)
        assert_closed(cluster)
        assert not find_problem(n0, "port-filter")

        apply_changes(n0, {"network.filter": False})
        wait_until_open(cluster, "stranger", POOL_PORT)
        assert run_nft(cluster, "n0", "list ruleset") == ""


def test_only_a_first_start_needs_nftables(tmp_path):
    nft = tmp_path / "nft"
    with manage(create_cluster(create_file(**{"bin.nft": nft})), start=False) as cluster:
        n0, n1 = cluster["n0"], cluster["n1"]
        n0.start()
        assert n0.process.wait(scale(60)) == 2
        assert "install the package nftables, or set network.filter to false" in n0.tail()

        # The second node cannot know yet whether its cluster has the filter.
        script = f'#!/bin/sh\nexec {find_programs()["nft"]} "$@"\n'
        fails_on_n1 = f"#!/bin/sh\nip address | grep -q {N1}/ && echo 'Error: No such table' >&2 && exit 1\n"
        nft.write_text(fails_on_n1 + script)
        nft.chmod(0o755)
        cluster.start()
        n0.wait("the cause", lambda: "cannot start: the port filter is missing: nft: No such" in str(n0.status()))
        assert not n1.pids()["rank/serve/1"]
        nft.write_text(script)
        cluster.wait_ready()

        nft.unlink()
        for node in (n0, n1):
            node.kill_everything()
            run_nft(cluster, node.name, "flush ruleset")
        cluster.start()
        cluster.wait_ready()
        assert "is not installed" in n0.wait("the report", lambda: find_problem(n0, "port-filter"))


class UpgradedNetNode(UpgradedNode, netns.NetNode):
    pass


def test_an_upgraded_cluster_gets_it_by_one_command():
    # The service `own` becomes a part of the group, and its wrapper changes the group ID.
    own = ["setpriv", "--regid=1", "--keep-groups", *create_file()["services"]["own"]["argv"]]
    changes = {"services.own": {"argv": own, "nodes": ["n0"], "part_of": "serve", "check": f"tcp://{N0}:{OWN_PORT}"}}
    file = create_file(**changes).for_earlier_release()
    with manage(create_cluster(file, partial(UpgradedNetNode, LAST_RELEASE)), ready=True) as cluster:
        n0 = cluster["n0"]
        pids = cluster.pids()
        for node in cluster.nodes.values():
            node.upgrade()
        n0.wait("one version", lambda: list(n0.status()["versions"]["nodes"].values()) == [["n0", "n1"]])
        apply_changes(n0, {"restarts.max_delay": "77s"})
        assert (list_pending(n0), cluster.pids(), run_nft(cluster, "n0", "list ruleset")) == ([], pids, "")
        wait_until_open(cluster, "stranger", POOL_PORT)

        run_command(n0, "apply", "--filter", "--rollout")
        cluster.wait_ready()
        assert [name for name, pid in cluster.pids().items() if pids[name] == pid] == ["n0 etcd"]
        wait_until_open(cluster, "n1", POOL_PORT)
        assert_closed(cluster)
        assert "service/serve/own" in n0.wait("the report", lambda: find_problem(n0, "port-filter"))


def create_group_files(directory, user):
    """Create a device for a supplementary group and weights for the primary one, which each rank opens."""
    device, weights = directory / "device", directory / "weights"
    os.mknod(device, stat.S_IFCHR, os.stat(os.devnull).st_rdev)
    weights.touch()
    for path, group in ((device, DEVICE_GROUP), (weights, pwd.getpwnam(user).pw_gid)):
        os.chown(path, 0, group)
        path.chmod(0o660)
    (directory / "group").write_text(f"{Path('/etc/group').read_text()}npu:x:{DEVICE_GROUP}:{user}\n")
    (directory / "site").mkdir()
    (directory / "site/sitecustomize.py").write_text(f"kept = open('{device}', 'r+b', 0), open('{weights}')")
    return {device, weights}


def test_a_rank_and_its_standby_keep_the_access_of_their_user():
    user, rank = system_users()[0], "rank/serve/0"
    file = cluster_file(1, cache=True, at=netns.address, first=21000)
    file = file.changed({"network.filter": REMOVED, "bin.nft": find_programs()["nft"]})
    with manage(netns.NetCluster(file, ["n0"]), start=False) as cluster:
        node = cluster["n0"]
        files = create_group_files(node.dir, user)
        keys = {"user": user, "standby": True, "env.PYTHONPATH": node.dir / "site"}
        change_file(node, {f"groups.serve.{key}": value for key, value in keys.items()})
        with_group = ["sh", "-c", 'mount --bind "$0" /etc/group && exec "$@"', node.dir / "group"]
        node.start(prefix=[*opened(node), *with_group])

        def check_rank():
            node.wait_ready()
            process = psutil.Process(node.pids()[rank])
            assert process.username() == user
            assert process.gids().effective in FILTER_GROUPS
            assert files <= {link.resolve() for link in Path(f"/proc/{process.pid}/fd").iterdir()}
            with node.namespace.entered():
                ask(f"http://{N0}:{RANK_PORT}", 10)
            node.wait("the worker's memory", lambda: shared_memory(process.pid))
            assert not node.status()["problems"]

        check_rank()
        node.wait("the standby", lambda: (node.component(rank)["standby"] or {}).get("state") == "waiting")
        standby = node.component(rank)["standby"]["pid"]
        os.kill(node.pids()[rank], signal.SIGKILL)
        node.wait("the next rank", lambda: node.pids()[rank] == standby)
        check_rank()
