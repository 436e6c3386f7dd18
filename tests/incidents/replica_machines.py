"""Four machines with two replicas, three members of etcd with certificates, and half the recommended timeouts.

n0: etcd, worker, rank/blue/0
n1: etcd, worker, rank/blue/1
n2: etcd, worker, rank/green/0
n3: router, worker, rank/green/1
"""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence

from tests.incidents.machines import ETCD_PORT, RANK_PORT, ROUTER_PORT, MachineCluster
from tests.support import netns
from tests.support.cluster_file import NO_PROBES, cluster_file, fake_group
from tests.support.etcd import ETCDCTL
from tests.support.releases import use_datasystem
from tests.support.routed_node import FAKE_PROXY, VLLM_ROUTER
from tests.support.waiting import scale
from yrnode.store.datasystem import DatasystemKeys, parse_worker_state

NODES = ("n0", "n1", "n2", "n3")
_RANKS = {"blue": {"n0": 1, "n1": 1}, "green": {"n2": 1, "n3": 1}}


class ReplicaMachines(MachineCluster):
    """With the real vllm-router if YRNODE_VLLM_ROUTER names it, else with a fake of the sample proxy.

    The cache is datasystem 0.8.1, whose workers depend on the members of etcd.
    """

    def __init__(self, members: Sequence[str], *, cache: bool) -> None:
        groups = {
            name: fake_group(ranks, RANK_PORT, cache=cache, args={"shutdown-timeout": 1})
            for name, ranks in _RANKS.items()
        }
        file = cluster_file(
            len(NODES), cache=cache, groups=groups, checks=NO_PROBES, at=netns.address, first=ETCD_PORT
        )
        router = {"node": "n3", "port": ROUTER_PORT, "groups": list(groups)}
        changes = {"etcd.nodes": members, "etcd.tls": "./certs", "router": router}
        if VLLM_ROUTER:
            changes |= {"router.kind": "vllm-router", "bin.vllm_router": VLLM_ROUTER}
        else:
            changes |= {"router.script": FAKE_PROXY, "router.args.fake-v018": True}
        if cache:
            changes |= {"datasystem.node_timeout": "25s", "datasystem.node_dead_timeout": "30s", **use_datasystem()}
        super().__init__(file.changed(changes), NODES)

    def start(self) -> None:
        assert self["n0"].cli("certs", "--shared").returncode == 0
        shutil.copytree(next((self.dir / "ca").glob("*/certs")), self.dir / "certs")
        super().start()

    def run_etcdctl(self, member: str, *words: str) -> str:
        files = {"cacert": "ca.crt", "cert": "node.crt", "key": "node.key"}
        flags = [f"--{flag}={self.dir / 'certs' / name}" for flag, name in files.items()]
        flags.append(f"--endpoints=https://{netns.address(NODES.index(member))}:{ETCD_PORT}")
        argv = [*self["n3"].namespace.prefix, str(ETCDCTL), *flags, *words]
        return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=scale(60)).stdout

    def list_worker_members(self, name: str) -> list[str]:
        """The member of etcd at the other end of each connection of this node's worker."""
        argv = [*self[name].namespace.prefix, "ss", "-tnpH", "state", "established", f"dport = :{ETCD_PORT}"]
        lines = subprocess.run(
            argv, check=True, capture_output=True, text=True, timeout=scale(60)
        ).stdout.splitlines()
        peers = [line.split()[3] for line in lines if f"pid={self[name].pids()['worker']}," in line]
        return [member for peer in peers for at, member in enumerate(NODES) if netns.address(at) in peer]

    def count_ready_workers(self, member: str) -> int:
        """As this member has their registrations."""
        answer = self.run_etcdctl(
            member, "get", "--prefix", DatasystemKeys().workers, "--consistency=s", "-w", "json"
        )
        keys = json.loads(answer).get("kvs", ())
        return sum(parse_worker_state(base64.b64decode(key["value"])) == "ready" for key in keys)

    def list_routed(self) -> set[str]:
        """The ranks that the router sends requests to, such as "blue/0"."""
        backends = (self["n3"].status().get("router") or {}).get("backends", ())
        return {backend["rank"].removeprefix("rank/") for backend in backends if backend["state"] == "in"}

    def wait_for_routed(self, *groups: str) -> None:
        ranks = {f"{group}/{rank}" for group in groups for rank in (0, 1)}
        self.wait(f"router with {groups}", lambda: self.list_routed() == ranks, 180)


@contextlib.contextmanager
def replica_machines(members: Sequence[str], *, cache: bool) -> Iterator[ReplicaMachines]:
    """`members`: the nodes of etcd. Both replicas are in the router."""
    machines = ReplicaMachines(members, cache=cache)
    try:
        machines.start()
        machines.wait_ready(240)
        machines.wait_for_routed("blue", "green")
        yield machines
    finally:
        machines.print_output()
        machines.close()
