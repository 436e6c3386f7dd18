"""`yrnode kv-check` and `yrnode cache --all` on a live cluster: a real etcd and two real workers."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file
from tests.support.node import BIN
from tests.support.rank_client import ask, url
from tests.support.waiting import scale
from yrnode.config.layout import get_worker_address
from yrnode.config.load import load_cluster
from yrnode.programs.datasystem import kv_benchmark
from yrnode.programs.datasystem.kv_benchmark import PREFIX, KvBenchmark
from yrnode.programs.datasystem.worker_kv import HELPER

pytestmark = [pytest.mark.long, pytest.mark.heavy]
EXIST = """
import sys
from yr.datasystem import KVClient
host, _, port = sys.argv[1].rpartition(":")
client = KVClient(host, int(port), 5000, req_timeout_ms=5000)
client.init()
print(sum(client.exist(sys.argv[2:])), flush=True)
import os
os._exit(0)
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[RunningCluster]:
    with cluster(cluster_file(2, cache=True), 2, ready=True) as found:
        yield found


def count_existing(address: str, keys: list[str]) -> int:
    done = subprocess.run(
        [sys.executable, "-c", EXIST, address, *keys], capture_output=True, text=True, timeout=scale(60), check=True
    )
    return int(done.stdout.split()[-1])


def test_keys_are_read_on_another_node(lab: RunningCluster) -> None:
    done = lab["n0"].cli("kv-check", "--count", "8", "--sizes", "4KB,256KB", "--concurrency", "2", "-o", "json")
    found = json.loads(done.stdout)
    assert (done.returncode, found["good"], found["same_worker"], found["not_deleted"]) == (0, True, False, 0)
    assert (found["from"], found["to"]) == ("n0", "n1")
    assert [(s["size"], s["keys"], s["hits"]) for s in found["sizes"]] == [(4096, 8, 8), (256 << 10, 8, 8)]
    assert all(0 < s[k]["p50"] <= s[k]["p99"] for s in found["sizes"] for k in ("set_ms", "get_ms"))
    done = lab["n0"].cli("kv-check", "--from", "n1", "--to", "n0", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(node in done.stdout for node in ("n0", "n1"))


def test_a_check_with_a_single_worker_is_reported_as_such(lab: RunningCluster) -> None:
    done = lab["n1"].cli("kv-check", "--to", "n1", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "worker" in done.stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--to", "n9"), "n0, n1"),
        (("--sizes", "1MB", "--count", "65"), "256 MB"),
        (("--sizes", "1MB,"), "--sizes"),
        (("--sizes", "0B"), "1B"),
        (("--sizes", "1KB,1024B"), "--sizes"),
        (("--count", "0"), "--count"),
        (("--concurrency", "33"), "32"),
    ],
)
def test_invalid_arguments_are_explained(lab: RunningCluster, arguments: tuple[str, ...], message: str) -> None:
    done = lab["n0"].cli("kv-check", *arguments)
    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr
    assert done.stderr.count("\n") == 1


def test_the_cache_statistics_of_all_nodes_are_added_up(lab: RunningCluster) -> None:
    """Each daemon counts the cache hits of its own rank."""
    first, other = url(lab["n0"], "rank/serve/0"), url(lab["n1"], "rank/serve/1")

    def read_statistics() -> dict[str, Any]:
        prompt = " ".join(f"{time.time_ns()}-{i}" for i in range(100))
        for server in (first, other):
            ask(server, 20, prompt=prompt)
        found: dict[str, Any] = json.loads(lab["n1"].cli("cache", "--all", "-o", "json").stdout)
        return found if found["all"]["tokens"]["total"]["external_hits"] else {}

    found = lab.wait("hits", read_statistics, 60)
    assert list(found["nodes"]) == ["n0", "n1"]
    rows = {rank: row for node in found["nodes"].values() for rank, row in node["ranks"].items()}
    assert list(rows) == ["rank/serve/0", "rank/serve/1"]
    for tier in ("local_queries", "external_hits"):
        assert found["all"]["tokens"]["total"][tier] == sum(r["tokens"]["total"][tier] for r in rows.values())
    assert 0 < found["all"]["eff_total"] < 1


def test_an_interrupted_check_leaves_no_keys(
    lab: RunningCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv_benchmark.secrets, "token_hex", lambda _: "interrupted")
    own = load_cluster(lab["n0"].config)
    setter, getter = get_worker_address(own, "n0"), get_worker_address(own, "n1")
    env = {**os.environ, "DATASYSTEM_CLIENT_LOG_DIR": str(tmp_path)}
    ask = KvBenchmark(setter, getter, (4096,), 4000, 2, sys.executable, env, tmp_path / "helper.log")
    keys = [f"{PREFIX}interrupted-4096-{i}" for i in range(400)]

    async def interrupted() -> int:
        task = asyncio.create_task(ask.run())
        deadline = time.monotonic() + scale(30)
        while not (found := await asyncio.to_thread(count_existing, getter, keys)):
            assert time.monotonic() < deadline
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        return found

    assert asyncio.run(interrupted()) > 0, "so these are the keys that it sets"
    assert count_existing(getter, keys) == count_existing(setter, keys) == 0


def test_the_helper_deletes_its_keys_if_its_parent_is_killed(lab: RunningCluster, tmp_path: Path) -> None:
    own = load_cluster(lab["n0"].config)
    setter, getter = get_worker_address(own, "n0"), get_worker_address(own, "n1")
    keys = [f"{PREFIX}orphan-{i}" for i in range(3)]
    argv = [sys.executable, str(HELPER), "5000", "60", setter, getter]
    env = {**os.environ, "DATASYSTEM_CLIENT_LOG_DIR": str(tmp_path)}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert json.loads(child.stdout.readline()) == {"hello": True}
        for request in ({"call": "connect"}, *({"call": "set", "key": key, "size": 100} for key in keys)):
            child.stdin.write(json.dumps(request) + "\n")
            child.stdin.flush()
            assert "error" not in json.loads(child.stdout.readline())
        assert count_existing(getter, keys) == 3
        child.stdin.close()
        assert child.wait(scale(30)) == 0
    assert count_existing(getter, keys) == count_existing(setter, keys) == 0


def test_ctrl_c_ends_the_check_and_its_helper(lab: RunningCluster) -> None:
    argv = [str(BIN / "yrnode"), "kv-check", "--config", str(lab["n0"].config), "--node", "n0"]
    argv += ["--count", "15000", "--sizes", "1KB"]
    child = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
    try:
        children = Path(f"/proc/{child.pid}/task/{child.pid}/children")
        lab.wait("its helper", lambda: children.read_text().split(), 30)
        # To all of its processes, as a terminal does.
        os.killpg(child.pid, signal.SIGINT)
        out, _ = child.communicate(timeout=scale(60))
        assert (child.returncode, out) == (130, b"")
        with pytest.raises(ProcessLookupError):
            os.killpg(child.pid, 0)
    finally:
        child.kill()
        child.wait()
