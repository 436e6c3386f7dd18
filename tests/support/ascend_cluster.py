"""Nodes in network namespaces whose ranks are real vllm-ascend, from a lab."""

from __future__ import annotations

import contextlib
import json
import time
import urllib.error
import urllib.request

from tests.support import netns
from tests.support.ascend import RANK_ENV, AscendLab
from tests.support.cluster_file import REMOVED, cluster_file, name_nodes
from tests.support.node import open_url
from tests.support.several_routers import find_programs

READY_S = 600.0
"""For a few ranks on two busy cores."""
MODEL = "tiny"
ROUTER = f"http://{netns.address(0)}:8000"
RANK_PORT = 6600


def build_group(lab: AscendLab, ranks, *, model="glm5", args=None, **keys):
    """A group of a cluster file. `ranks`: their number on each node."""
    flags = {"served-model-name": MODEL, "max-model-len": 8192, **(args or {})}
    return {"ranks": ranks, "port": RANK_PORT, "model": str(lab.get_model(model)), "args": flags, **keys}


def build_cluster_file(lab: AscendLab, groups, *, env=None, quick=True, cache=False, **keys):
    """A file with the port filter, for the nodes n0, n1, … that the groups name. `keys` are set at its top."""
    nodes = {node for group in groups.values() for node in group["ranks"]}
    env = RANK_ENV | (lab.quick_env if quick else {}) | (env or {})
    file = cluster_file(len(nodes), cache=cache, at=netns.address, first=7000, groups=groups, env=env)
    if cache:
        # The starting ranks take the CPU from the workers.
        file = file.changed({"datasystem.node_timeout": "30s", "datasystem.node_dead_timeout": "60s"})
    return file.changed({"bin.vllm": lab.vllm, "bin.nft": find_programs()["nft"], "network.filter": REMOVED, **keys})


def build_prefill_decode_file(lab: AscendLab, **keys):
    """A prefill rank and the sample proxy (`ROUTER`) on n0, and a decode rank on n1. Mooncake, but no store."""
    groups = {
        "prefill": build_group(lab, {"n0": 1}, role="producer", peer="decode", kv_connector={"mooncake": {}}),
        "decode": build_group(lab, {"n1": 1}, role="consumer", peer="prefill", kv_connector={"mooncake": {}}),
    }
    router = {"node": "n0", "port": 8000, "script": str(lab.proxy), "prefill": "prefill", "decode": "decode"}
    return build_cluster_file(lab, groups, router=router, **keys)


class LabNode(netns.NetNode):
    """Its commands also run in its namespace, where they can reach the ranks."""

    def cli(self, *words, timeout=300):
        with self.namespace.entered():
            return super().cli(*words, timeout=timeout)

    def request(self, url, body=None, seconds=30.0, headers=None):
        """Send a request from this node. Return the status and the text, or (0, "") without an answer."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})})
        with self.namespace.entered():
            try:
                with open_url(request, timeout=seconds) as answer:
                    return answer.status, answer.read().decode()
            except urllib.error.HTTPError as error:
                return error.code, error.read().decode()
            except OSError:
                return 0, ""

    def chat(self, base, model=MODEL, seconds=30.0):
        """Return the answer to a new chat request, which is "aaaa" from a lab, or "" if there is none."""
        messages = [{"role": "user", "content": f"Hello at {time.time_ns()}"}]
        body = {"model": model, "messages": messages, "max_tokens": 4}
        status, text = self.request(f"{base}/v1/chat/completions", body, seconds)
        # The sample proxy answers with an empty body if decode fails.
        if status != 200 or not text:
            return ""
        message = json.loads(text)["choices"][0]["message"]
        # A reasoning parser takes the whole answer for reasoning.
        return message.get("content") or message.get("reasoning") or ""


def print_logs(cluster):
    for log in sorted(cluster.dir.glob("*/log/*.log")):
        print(f"--- {log}\n{log.read_text(errors='replace')[-6000:]}")


@contextlib.contextmanager
def running(file, nodes, *, start=True, kind=LabNode):
    """The nodes at the addresses of `netns`: their names, or how many of n0, n1, …. With `start`, all are ready."""
    cluster = netns.NetCluster(file, name_nodes(nodes) if isinstance(nodes, int) else nodes, kind)
    try:
        if start:
            cluster.start()
            cluster.wait_ready(READY_S)
        yield cluster
    except BaseException:
        print_logs(cluster)
        raise
    finally:
        cluster.close()
