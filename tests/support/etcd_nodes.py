"""Three real daemons with one etcd member each, and nothing else."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import ClusterFile, address, cluster_file
from tests.support.etcd import ETCD_35, post
from tests.support.node import RunningNode
from tests.support.revisions import read_file

NODES = ("n0", "n1", "n2")
MEMBERSHIP_EVENTS = (
    "etcd-cluster-created",
    "etcd-data-set-aside",
    "etcd-member-removed",
    "etcd-member-added",
    "etcd-member-joining",
)


def three_members(binary: Path = ETCD_35) -> ClusterFile:
    """A cluster file with a member of etcd, a worker and a rank on all three nodes."""
    return cluster_file(3, cache=True).changed({"etcd.nodes": NODES, "bin.etcd": binary})


def run_only_etcd(node: RunningNode) -> None:
    """Let the daemon run etcd only: its worker is stopped, and its ranks wait for that."""
    node.home.mkdir(parents=True, exist_ok=True)
    (node.home / "operator-requests.json").write_text(
        json.dumps({"stopped_components": {"worker": "only etcd is tested"}})
    )


def url(node: RunningNode) -> str:
    port = read_file(node)["etcd"]["client_port"]
    return f"http://{address(int(node.name[1:]))}:{port}"


def list_members(node: RunningNode) -> dict[str, int]:
    """The IDs of the started members by name, according to this node's member."""
    found = post(url(node), "cluster/member/list", {})["members"]
    return {m["name"]: int(m["ID"]) for m in found if m.get("clientURLs")}


def find_leader(c: RunningCluster) -> str:
    """The node of the leader, or an empty string."""
    for name, node in c.nodes.items():
        try:
            status = post(url(node), "maintenance/status", {}, 2)
        except OSError:
            continue
        if status.get("leader") == status["header"]["member_id"]:
            return name
    return ""


def etcd(node: RunningNode) -> dict[str, Any]:
    return node.component("etcd")


def quorum(node: RunningNode) -> str:
    """The detail of the quorum check if the member is ready, or an empty string."""
    found = etcd(node)
    return found["checks"]["quorum"]["detail"] if found.get("state") == "ready" else ""


def has_all_members(c: RunningCluster, names: tuple[str, ...] = NODES) -> bool:
    return all(quorum(c[n]) == "3 of 3 members available" for n in names)


def list_membership_events(node: RunningNode) -> list[str]:
    """The types of the events about changes of the membership, in order."""
    found = [e["type"] for e in node.events() if e["target"] == "etcd"]
    return [event for event in found if event in MEMBERSHIP_EVENTS]


def has_saved_membership(node: RunningNode) -> bool:
    """Whether the node has saved that it had a member."""
    return (node.home / "etcd-member.json").exists()


def kill_node(node: RunningNode) -> None:
    """Kill the daemon and its etcd, as a power failure does."""
    pid = node.pids()["etcd"]
    node.kill()
    os.kill(pid, signal.SIGKILL)


def delete_data(node: RunningNode) -> None:
    shutil.rmtree(node.home / "etcd")
