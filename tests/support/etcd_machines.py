"""Nodes in network namespaces, each with its own cluster file, for tests that change or lose members of etcd."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support import netns
from tests.support.changing_cluster import ChangingCluster, NodeWithOwnFile, supervise
from tests.support.cluster_file import NO_PROBES, REMOVED, cluster_file, fake_group, name_nodes
from tests.support.etcd import ETCD_35, ETCDCTL
from tests.support.revisions import run_command
from tests.support.waiting import scale

CLIENT_PORT, RANK_PORT = 21000, 21010
CERTS = "ca/all/certs"
TLS = {"etcd.tls": f"./{CERTS}"}
TIMEOUT_S = 120.0


class EtcdMachine(netns.NetNode, NodeWithOwnFile):
    pass


class EtcdMachines(ChangingCluster, netns.NetCluster):
    """etcd begins on n0. `groups`: by name, the node of its only rank."""

    def __init__(
        self, nodes: int, groups: dict[str, str], *, tls: bool, cache: bool = False, etcd: Path = ETCD_35
    ) -> None:
        placed = {name: fake_group({node: 1}, RANK_PORT, cache=cache) for name, node in groups.items()}
        self.file = cluster_file(
            nodes, cache=cache, groups=placed, checks=NO_PROBES, at=netns.address, first=CLIENT_PORT
        )
        self.change({"bin.etcd": etcd})
        if tls:
            self.change(TLS)
        if cache:
            self.change({"datasystem.node_timeout": REMOVED, "datasystem.node_dead_timeout": REMOVED})
        netns.NetCluster.__init__(self, self.file, name_nodes(nodes), EtcdMachine)

    def set_members(self, *nodes: str) -> None:
        self.change({"etcd.nodes": nodes})

    def power_off(self, name: str) -> None:
        self.switch.cut(name)
        super().power_off(name)
        shutil.rmtree(self.dir / name / "run")

    def power_on(self, name: str) -> None:
        self.switch.mend(name)
        self[name].start()

    def run_etcdctl(self, on: str, *words: str) -> dict[str, Any]:
        """Return the answer of this node's member, or an empty one."""
        files = {"cacert": "ca.crt", "cert": "node.crt", "key": "node.key"} if "tls" in self.file["etcd"] else {}
        url = f"{'https' if files else 'http'}://{netns.address(int(on[1:]))}:{CLIENT_PORT}"
        options = [f"--endpoints={url}", *(f"--{flag}={self.dir / CERTS / file}" for flag, file in files.items())]
        argv = [*self.switch.nodes[on].prefix, str(ETCDCTL), *options, "-w", "json", *words]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(60), check=False)
        return json.loads(done.stdout or "{}")

    def wait_for_members(self, *nodes: str) -> None:
        """Until exactly these nodes have a voting member, and all that run are ready."""

        def is_complete() -> bool:
            time.sleep(0.5)
            states = {node.name: node.component("etcd").get("state") for node in self.list_running()}
            if any(state != ("ready" if name in nodes else None) for name, state in states.items()):
                return False
            members = self.run_etcdctl(nodes[0], "member", "list").get("members", ())
            return sorted((m.get("name", ""), m.get("isLearner", False)) for m in members) == sorted(
                (node, False) for node in nodes
            )

        self.wait(f"members {nodes}", is_complete, TIMEOUT_S)

    def list_event_types(self, on: str, after: int = 0) -> list[str]:
        """Those of etcd."""
        return [e["type"] for e in self[on].events() if e["target"] == "etcd" and e["seq"] > after]

    def get_last_event(self, on: str) -> int:
        return int(self[on].events()[-1]["seq"])

    def close(self) -> None:
        print(*(f"--- {log}\n{log.read_text()[-3000:]}" for log in self.dir.glob("*/log/etcd*.log")), sep="\n")
        for node in self.list_running():
            node.kill_everything()
        super().close()


@contextlib.contextmanager
def etcd_machines(
    nodes: int,
    groups: dict[str, str],
    *,
    tls: bool,
    cache: bool = False,
    etcd: Path = ETCD_35,
    members: tuple[str, ...] = ("n0",),
    **keys: Any,
) -> Iterator[EtcdMachines]:
    """All groups and workers are ready. `keys` are set at the top of the cluster file."""
    with supervise(EtcdMachines(nodes, groups, tls=tls, cache=cache, etcd=etcd)) as cluster:
        cluster.set_members(*members)
        cluster.change(keys)
        cluster.distribute_file()
        run_command(cluster["n0"], "certs", "--shared")
        cluster.start()
        for name in groups:
            cluster.wait_for_target(name)
        if cache:
            cluster.wait_ready(TIMEOUT_S)
        yield cluster
