"""Two real prefill groups and a real decode group behind the real sample proxy. One prefill group is killed."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.ascend_cluster import READY_S, ROUTER, build_cluster_file, build_group, running
from tests.support.rank_client import check

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
CLIENTS = 3
MOONCAKE = {"mooncake": {}}


def build_file(lab):
    """The router is with decode on n0."""
    groups = {
        "decode": build_group(lab, {"n0": 1}, role="consumer", kv_connector=MOONCAKE),
        "first": build_group(lab, {"n1": 1}, role="producer", kv_connector=MOONCAKE),
        "second": build_group(lab, {"n2": 1}, role="producer", kv_connector=MOONCAKE),
    }
    router = {"node": "n0", "script": str(lab.proxy), "prefill": ["first", "second"], "decode": "decode"}
    return build_cluster_file(lab, groups, router=router)


class Clients:
    """Each sends one chat after another, and never retries. `results`: its time, and whether it was answered."""

    def __init__(self, node):
        self.results = []
        self._node = node
        self._done = threading.Event()
        self._pool = ThreadPoolExecutor(CLIENTS)

    def __enter__(self):
        self._senders = [self._pool.submit(self._send_chats) for _ in range(CLIENTS)]
        return self

    def __exit__(self, *_):
        self._done.set()
        for sender in self._senders:
            sender.result()
        self._pool.shutdown()

    def _send_chats(self):
        while not self._done.wait(0.5):
            sent_at = time.monotonic()
            self.results.append((sent_at, self._node.chat(ROUTER, seconds=120) == "aaaa"))

    def count_answers(self, since=0.0):
        return sum(is_answered for sent_at, is_answered in self.results if sent_at >= since)


def get_backend_state(node, group):
    return next(b["state"] for b in node.status()["router"]["backends"] if b["rank"] == f"rank/{group}/0")


def test_only_the_killed_group_restarts_and_only_its_requests_in_flight_fail(lab):
    with running(build_file(lab), 3) as cluster:
        node = cluster["n0"]
        cluster.wait("a test", lambda: check(node, "completion", "router")[0] == "ok", 120)
        before = cluster.pids()
        victim = before.pop("n1 rank/first/0")
        states = set()

        def is_back():
            status = node.status()
            states.add(status["service"]["state"])
            rank = cluster["n1"].component("rank/first/0")
            return rank["state"] == "ready" and rank["pid"] != victim

        with Clients(node) as clients:
            cluster.wait("answers", lambda: clients.count_answers() >= 10, 120)
            killed_at = time.monotonic()
            os.killpg(os.getpgid(victim), signal.SIGKILL)
            cluster.wait("its removal", lambda: get_backend_state(node, "first") != "in", 120)
            removed_at = time.monotonic()
            cluster.wait("its restart", is_back, READY_S)
            cluster.wait("further answers", lambda: clients.count_answers(removed_at) >= 10, 120)
        failed = [sent_at for sent_at, is_answered in clients.results if not is_answered]
        print(
            f"{len(failed)} of {len(clients.results)} requests failed; removed after {removed_at - killed_at:.2f} s"
        )
        assert all(sent_at < removed_at for sent_at in failed)
        assert states - {"serving"} == {"reduced"}

        # Since v0.21, the proxy takes a rank back only after it has been idle.
        cluster.wait("its return", lambda: node.status()["service"]["state"] == "serving", 120)
        assert before.items() <= cluster.pids().items()
        assert [cluster.list_restarts(group) for group in ("decode", "first", "second")] == [[], [2], []]
        assert not node.find_events("remedy-started")

        # Decode also fetches from the new process.
        assert node.cli("stop", "second", "--yes").returncode == 0
        cluster.wait("its removal", lambda: get_backend_state(node, "second") == "out", 120)
        assert node.chat(ROUTER, seconds=120) == "aaaa"
