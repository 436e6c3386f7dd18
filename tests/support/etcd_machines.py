"""Nodes in network namespaces, each with its own cluster file, for tests that change or lose members of etcd."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support import netns
from tests.support.changing_cluster import ChangingCluster, NodeWithOwnFile, supervise
from tests.support.cluster import cluster_of, name_nodes
from tests.support.etcd import ETCD_35
from tests.support.node import BIN, NO_PROBES
from tests.support.revisions import remove_datasystem, run_command

CLIENT_PORT, RANK_PORT = 21000, 21010
CERTS = "ca/all/certs"
TLS = f"tls: ./{CERTS}, "
TIMEOUT_S = 120.0


class EtcdMachine(netns.NetNode, NodeWithOwnFile):
    pass


class EtcdMachines(ChangingCluster, netns.NetCluster):
    """etcd begins on n0. `groups`: by name, the node of its only rank."""

    def __init__(self, nodes: int, groups: dict[str, str], *, tls: bool, datasystem: bool, etcd: Path) -> None:
        lines = "".join(
            f"\n  {name}:\n    ranks: {{{node}: 1}}\n    port: {RANK_PORT}\n    model: demo\n"
            "    kv_connector: {ascend_store: {}}"
            for name, node in groups.items()
        )
        text = cluster_of(nodes, groups=lines, more=NO_PROBES, at=netns.address, first=CLIENT_PORT)
        text = text.replace("bin: {", f"bin: {{etcd: {etcd}, ").replace("etcd: {", f"etcd: {{{TLS if tls else ''}")
        text = text.replace(", node_timeout: 5s, node_dead_timeout: 10s", "")
        self.text = text if datasystem else remove_datasystem(text)
        netns.NetCluster.__init__(self, self.text, name_nodes(nodes), EtcdMachine)

    def set_members(self, *nodes: str) -> None:
        self.text = re.sub(r"nodes: \[[^]]*\]", f"nodes: [{', '.join(nodes)}]", self.text, count=1)

    def power_off(self, name: str) -> None:
        self.switch.cut(name)
        super().power_off(name)
        shutil.rmtree(self.dir / name / "run")

    def power_on(self, name: str) -> None:
        self.switch.mend(name)
        self[name].start()

    def run_etcdctl(self, on: str, *words: str) -> dict[str, Any]:
        """Return the answer of this node's member, or an empty one."""
        files = {"cacert": "ca.crt", "cert": "node.crt", "key": "node.key"} if TLS in self.text else {}
        url = f"{'https' if files else 'http'}://{netns.address(int(on[1:]))}:{CLIENT_PORT}"
        options = [f"--endpoints={url}", *(f"--{flag}={self.dir / CERTS / file}" for flag, file in files.items())]
        argv = [*self.switch.nodes[on].prefix, str(BIN / "etcdctl"), *options, "-w", "json", *words]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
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
    datasystem: bool,
    etcd: Path = ETCD_35,
    members: tuple[str, ...] = ("n0",),
    more: str = "",
) -> Iterator[EtcdMachines]:
    """All groups and workers are ready. `more`: further lines of the cluster file."""
    with supervise(EtcdMachines(nodes, groups, tls=tls, datasystem=datasystem, etcd=etcd)) as cluster:
        cluster.set_members(*members)
        cluster.text += more
        cluster.distribute_file()
        run_command(cluster["n0"], "certs", "--shared")
        cluster.start()
        for name in groups:
            cluster.wait_for_target(name)
        if datasystem:
            cluster.wait_ready(TIMEOUT_S)
        yield cluster
