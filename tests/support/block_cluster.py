"""Two replicas of a lab that share real KV blocks. A wrong block makes the answer "X" instead of "a"."""

from __future__ import annotations

import collections
import contextlib
import http.client
import json
import os
import random
import re
import string
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.support import netns
from tests.support.ascend_cluster import MODEL, RANK_PORT, LabNode, build_cluster_file, build_group, running
from tests.support.cache_keys import read_key_variables
from tests.support.cluster_file import STORE
from tests.support.node import open_url
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.copy_progress import PROGRESS_PREFIX, ProgressSlot
from yrnode.injected.cache_plugin.shared_state import parse_slots
from yrnode.programs.vllm.spec.cache_breaker import read_state_files

A, B = (f"http://{netns.address(i)}:{RANK_PORT}" for i in range(2))
RELAY = f"http://{netns.address(1)}:8000"
BLOCK_TOKENS = 128
REPLICAS = {"n0": A, "n1": B}
TWO_WORKERS = {f"groups.{group}.tensor_parallel": 2 for group in "ab"}
"""Replicas with different numbers of workers share no blocks."""
UNGUARDED = {"env.ASCEND_LAB_UNGUARDED": "1"}
"""For controls: the lab keeps the cache plug-in from guarding the store."""
RIGHT, WRONG, FAILED = "right", "wrong", "failed"
_FILL_CACHE = """
import contextlib, sys, time, uuid
from concurrent.futures import ThreadPoolExecutor
from yr.datasystem import KVClient, WriteMode

# The worker allocates up to three stored blocks at once. Smaller objects leave gaps that these do not fit into.
blocks = bytes(3 * 640 * 1024 + 64)

def fill(host):
    client = KVClient(host, int(sys.argv[1]), req_timeout_ms=1000)
    client.init()
    keys = []
    end = time.monotonic() + 8
    while time.monotonic() < end:
        keys.append(uuid.uuid4().hex)
        # The worker rejects a write for which it cannot evict enough in time.
        with contextlib.suppress(RuntimeError):
            client.set(keys[-1], blocks, WriteMode.NONE_L2_CACHE_EVICT)
    # A full worker also evicts new blocks, so the fault would last.
    for start in range(0, len(keys), 200):
        with contextlib.suppress(RuntimeError):
            client.delete(keys[start : start + 200])

list(ThreadPoolExecutor().map(fill, sys.argv[2:]))
"""


def create_text(blocks, source=random):
    """A new prompt. The lab has one token for each letter."""
    return "".join(source.choices(string.ascii_lowercase, k=int(BLOCK_TOKENS * blocks)))


@dataclass(frozen=True)
class Response:
    result: str
    pause_s: float
    """The longest wait for a token, including the first."""
    detail: str = ""


class BlockCluster:
    """n0 has etcd and the replica a. n1 has the replica b, the relay and the clients."""

    def __init__(self, nodes, file, faults: Path):
        self.nodes = nodes
        self.file = file
        self.faults = faults

    def complete(self, base, prompt, tokens=4, seconds=None):
        """Stream a completion. The client cancels it after `seconds` without data."""
        body = {"model": MODEL, "prompt": prompt, "max_tokens": tokens, "stream": True, "temperature": 0}
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{base}/v1/completions", json.dumps(body).encode(), headers)
        text, detail, pause_s, last = "", "", 0.0, time.monotonic()
        try:
            with self.nodes["n1"].namespace.entered(), open_url(request, timeout=seconds or scale(150)) as stream:
                for event in (json.loads(line[6:]) for line in stream if line.startswith(b"data: {")):
                    pause_s, last = max(pause_s, time.monotonic() - last), time.monotonic()
                    text += "".join(choice["text"] for choice in event.get("choices", ()))
                    detail += str(event.get("error", ""))
        except (OSError, http.client.HTTPException) as error:
            detail = repr(error)
        pause_s = max(pause_s, time.monotonic() - last)
        if text.strip("a"):
            return Response(WRONG, pause_s, text)
        return Response(RIGHT if len(text) == tokens and not detail else FAILED, pause_s, detail)

    def store(self, base, blocks=8):
        """Return a new document, whose blocks this replica has computed and saved."""
        document = create_text(blocks)
        assert self.complete(base, document + "x").result == RIGHT
        return document

    def read_counter(self, base, name="external_prefix_cache_hits"):
        """Also reads a gauge."""
        _, page = self.nodes["n1"].request(f"{base}/metrics")
        return float(re.search(rf"(?m)^vllm:{name}(?:_total)?\{{.*\}} (\S+)", page)[1])

    def count_hits(self, base, prompt):
        """Return the tokens that the external cache has supplied for a right response."""
        before = self.read_counter(base)
        response = self.complete(base, prompt)
        assert response.result == RIGHT, response
        return self.read_counter(base) - before

    def read_report(self, node):
        """Return the report of the breaker in this node's rank."""
        return read_state_files(self._find_progress_file(node).parent)

    def read_progress(self, node):
        """Return what each worker of this node's rank has recorded about its copies."""
        return parse_slots(self._find_progress_file(node).read_bytes(), ProgressSlot)

    def _find_progress_file(self, node):
        (path,) = self._list_progress_files(node)
        return path

    def _list_progress_files(self, node):
        return list((self.nodes.dir / node / "run").rglob(f"{PROGRESS_PREFIX}*"))

    def is_loading(self, node):
        return any(slot.load_began_at for slot in self.read_progress(node))

    def complete_all(self, base, prompts, tokens=4):
        """Send the prompts at once, and return their responses."""
        with ThreadPoolExecutor(len(prompts)) as pool:
            return list(pool.map(lambda prompt: self.complete(base, prompt, tokens), prompts))

    def watch_ranks(self, requests):
        """Return the failed checks of the ranks, and their other states than ready, until these futures are done."""
        findings = set()

        def have_ended():
            for node in self.nodes.nodes.values():
                ranks = (each for name, each in node.status()["components"].items() if name.startswith("rank/"))
                for rank in ranks:
                    failures = (check["detail"] for check in rank["checks"].values() if check["status"] == "fail")
                    findings.update(failures, {rank["state"]} - {"ready"})
            return all(request.done() for request in requests)

        self.nodes.wait("the responses", have_ended, 180)
        return findings

    def wait_for_free_blocks(self):
        self.nodes.wait("free blocks", lambda: not any(self.read_counter(at, "kv_cache_usage_perc") for at in (A, B)))

    def wait_until_shared(self):
        self.nodes.wait("shared blocks", lambda: self._hits(A, "n1") and self._hits(B, "n0"), 120)

    def _hits(self, writer, node):
        """Return whether this node's replica loads new blocks of the writer.

        Its request may fail only for a block that a full cache has evicted after the lookup.
        """
        reader = REPLICAS[node]
        prompt = self.store(writer) + "y"
        hits, misses = self.read_counter(reader), self._count_missed_loads(node)
        response = self.complete(reader, prompt)
        if response.result == FAILED and self._count_missed_loads(node) > misses:
            return False
        assert response.result == RIGHT, response
        return self.read_counter(reader) > hits

    def _count_missed_loads(self, node):
        reports = (read_state_files(path.parent) for path in self._list_progress_files(node))
        return sum(report.calls["load"].missed for report in reports if report)

    @contextlib.contextmanager
    def fault(self, name, content=""):
        """A fault of the lab, in both replicas."""
        # An empty file is a fault of its own.
        (self.faults / "next").write_text(content)
        (self.faults / "next").rename(self.faults / name)
        try:
            yield
        finally:
            (self.faults / name).unlink()

    def evict_blocks(self):
        """Flood both workers with other data for some seconds."""
        port = str(self.file["datasystem"]["port"])
        words = [*self.nodes["n1"].namespace.prefix, sys.executable, "-c", _FILL_CACHE, port]
        env = {"DATASYSTEM_CLIENT_LOG_DIR": str(self.nodes.dir), **read_key_variables(self.nodes["n1"].home)}
        subprocess.run([*words, netns.address(0), netns.address(1)], env=env, check=True, timeout=scale(120))

    def signal_process(self, node, number, name="worker"):
        """Signal the process of a component of the cache, and return its pid."""
        pid = self.nodes[node].component(name)["pid"]
        os.kill(pid, number)
        return pid

    def wait_for_replacement(self, node, old_pid, name="worker"):
        def is_replaced():
            component = self.nodes[node].component(name)
            return component.get("pid") != old_pid and component.get("state") == "ready"

        self.nodes.wait(f"new {name}", is_replaced, 180)

    @contextlib.contextmanager
    def under_load(self, documents, *, base=RELAY, clients=4, tokens=12, seconds=None, seed=0):
        """Clients send new questions about the documents. Yields the growing list of their responses."""
        responses = []
        stopping = threading.Event()

        def send_requests(source):
            while not stopping.wait(0.1):
                prompt = source.choice(documents) + create_text(1.2)
                responses.append(self.complete(base, prompt, tokens, seconds))

        sources = [random.Random(f"{seed}.{client}") for client in range(clients)]
        threads = [threading.Thread(target=send_requests, args=(source,), daemon=True) for source in sources]
        for thread in threads:
            thread.start()
        try:
            yield responses
        finally:
            stopping.set()
            for thread in threads:
                thread.join(scale(160))
        assert not any(thread.is_alive() for thread in threads), "a request has not ended"


def count_results(responses):
    return dict(collections.Counter(response.result for response in responses))


@contextlib.contextmanager
def block_cluster(lab, changes=None, kind=LabNode):
    """Start the cluster, with these changes of its file."""
    groups = {name: build_group(lab, {node: 1}, kv_connector=STORE) for name, node in (("a", "n0"), ("b", "n1"))}
    router = {"nodes": ["n1"], "port": 8000, "kind": "relay", "groups": list(groups)}
    with tempfile.TemporaryDirectory() as faults:
        env = lab.device_env | {
            "ASCEND_LAB_FAULTS": faults,
            "ASCEND_LAB_STEP_SECONDS": "0.05",
            "OMP_NUM_THREADS": "1",
        }
        file = build_cluster_file(lab, groups, env=env, cache=True, router=router).changed(changes or {})
        with running(file, 2, kind=kind) as nodes:
            nodes.wait("relay", lambda: nodes["n1"].chat(RELAY))
            yield BlockCluster(nodes, file, Path(faults))
