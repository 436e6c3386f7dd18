"""Groups whose ranks have several parts, and their faults."""

import contextlib
import os

from tests.support.cluster_file import free_everywhere
from yrnode.process import process_table


def build_split_group(nodes, devices, **keys):
    """Each rank has a part on each of two nodes. `devices`: the same on all nodes."""
    port = free_everywhere(nodes, 2)
    ranks = {f"n{i}": 1 for i in range(nodes)}
    args = {"pipeline-parallel-size": 2, "master-port": port + 1}
    group = {"ranks": ranks, "nodes_per_rank": 2, "model": "demo", "port": port, "args": args}
    return group | {"devices": dict.fromkeys(ranks, devices), **keys}


def add_ray_group(file, device):
    """Add the group ray on n0 and n1. Its services take the place of Ray's daemons."""
    port = free_everywhere(2)
    # The head needs a moment to open its port.
    head = ["sh", "-c", f"sleep 1; exec python3 -m http.server {port} --bind <address>"]
    services = {
        "head": {"argv": head, "nodes": ["n0"], "check": f"tcp://<address>:{port}", "part_of": "ray"},
        "member": {"argv": ["sleep", "3600"], "nodes": ["n1"], "part_of": "ray"},
    }
    group = build_split_group(2, [device])
    return file.changed(
        {"groups.ray": group, "groups.ray.args.distributed-executor-backend": "ray", "services": services}
    )


def find_worker(server, title="VLLM::Worker"):
    """Return the pid of the last process with this title in the session of a `vllm serve`."""
    found = filter(None, (process_table.read_process(int(name)) for name in os.listdir("/proc") if name.isdigit()))
    return max(process.pid for process in found if process.session_id == server and process.comm.startswith(title))


@contextlib.contextmanager
def expect_one_restart(cluster, culprit, group="serve", seconds=300):
    """After the block, the group must serve again in its next generation, with new processes on all nodes."""
    generation = cluster.get_running_generation(group)
    before = cluster.pids(f"rank/{group}/") | cluster.pids(f"service/{group}/")
    others = {name: pid for name, pid in cluster.pids("rank").items() if name not in before}
    yield

    def has_restarted():
        found = cluster.get_generations(group)
        return found and min(found)[0] > generation and cluster.is_serving(group)

    cluster.wait(f"restart for {culprit}", has_restarted, seconds)
    after = cluster.pids()
    assert cluster.get_running_generation(group) == generation + 1
    assert all(after[name] != pid and not os.path.exists(f"/proc/{pid}/exe") for name, pid in before.items())
    assert others.items() <= after.items()
    events = (event for node in cluster.nodes.values() for event in node.find_events("group-restarting"))
    (message,) = {e["message"] for e in events if (e["target"], e["generation"]) == (group, generation + 1)}
    print(message)
    assert culprit in message
