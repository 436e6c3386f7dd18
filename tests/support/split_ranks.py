"""Faults of a group whose ranks have several parts."""

import contextlib
import os

from yrnode.process import process_table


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
