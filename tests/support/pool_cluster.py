"""Two replicas of a lab whose KV pool is Mooncake's real store, or a stand-in below memcache's real backend."""

import contextlib
import json
import os
import signal
import tempfile
from pathlib import Path

from tests.support import netns
from tests.support.ascend import ROOT
from tests.support.block_cluster import block_cluster

MASTER = "service/master"
CLIENT_TTL_S = 20
"""For twice so long, Mooncake's master keeps the keys of a replica that has died. The guides have 120 s."""


def find_mooncake():
    """Return the folder of the package that `make mooncake` installs."""
    return next((ROOT / ".venv/mooncake").glob("lib/*/site-packages/mooncake")).resolve()


def _configure_mooncake(directory, segment_size):
    """The replicas lend their memory to the pool, and n0 runs its master."""
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "protocol": "ascend",
        "master_server_address": f"{netns.address(0)}:50088",
        "global_segment_size": segment_size,
        "local_buffer_size": "32MB",
        "prefer_alloc_in_same_node": False,
    }
    (directory / "mooncake.json").write_text(json.dumps(settings))
    argv = [str(find_mooncake() / "mooncake_master"), "--port=50088", f"--client_ttl={CLIENT_TTL_S}"]
    master = {"argv": argv, "nodes": ["n0"], "check": "tcp://<address>:50088", "needed_by": ["a", "b"]}
    return {
        "env.ASCEND_LAB_MOONCAKE": str(find_mooncake()),
        "env.MOONCAKE_CONFIG_PATH": str(directory / "mooncake.json"),
        "services.master": master,
    }


def configure_memcache(directory):
    (directory / "local.conf").write_text("ock.mmc.local_service.protocol = device_rdma\n")
    return {"env.ASCEND_LAB_MEMCACHE": str(directory), "env.MMC_LOCAL_CONFIG_PATH": str(directory / "local.conf")}


@contextlib.contextmanager
def pool_cluster(lab, backend, changes=None, *, model="glm5", extra=None, segment_size="512MB"):
    """Start a `BlockCluster` without the datasystem. `extra`: further settings of the store."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        is_mooncake = backend == "mooncake"
        pool = _configure_mooncake(directory, segment_size) if is_mooncake else configure_memcache(directory)
        for group in "ab":
            pool[f"groups.{group}.model"] = str(lab.get_model(model))
            pool[f"groups.{group}.kv_connector"] = {"ascend_store": {"backend": backend, "extra": extra or {}}}
        with block_cluster(lab, {"datasystem": False} | pool | (changes or {})) as cluster:
            yield cluster


def kill_and_wait(cluster, node, component):
    """Kill a component with all its processes, and wait until its successor is ready."""
    pid = cluster.nodes[node].component(component)["pid"]
    os.killpg(os.getpgid(pid), signal.SIGKILL)

    def is_replaced():
        successor = cluster.nodes[node].component(component)
        return successor.get("pid") != pid and successor.get("state") == "ready"

    cluster.nodes.wait(f"a new {component}", is_replaced, 300)
