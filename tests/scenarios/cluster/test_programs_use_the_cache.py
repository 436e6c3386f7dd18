"""Real workers serve only clients with the cluster's keys, such as the ranks and `yrnode kv-check`."""

from __future__ import annotations

import json
import os
import signal
import stat
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.cluster.shared_cache import (
    build_two_nodes,
    list_key_problems,
    wait_for_hit,
    wait_for_shared_cache,
)
from tests.support.accounts import opened, system_users
from tests.support.cache_keys import REJECTED, get_worker, read_key_variables, use_worker, write_isolated_dscli
from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import RARE_TESTS, node_file
from tests.support.node import BIN, read_existing, yrnode
from tests.support.rank_client import ask, url
from tests.support.releases import build_checkout, use_datasystem
from tests.support.revisions import run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.config.layout import get_worker_address
from yrnode.config.load import load_cluster
from yrnode.features.kv_check.kv_benchmark import PREFIX
from yrnode.model.cache_keys import SECRET_VARIABLE, CacheKeys
from yrnode.programs.datasystem.worker_kv import HELPER
from yrnode.programs.known_secrets import read_environment
from yrnode.store.cache_keys import CACHE_KEYS_FILE

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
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


@shared_stack
def nodes() -> Iterator[RunningCluster]:
    with cluster(build_two_nodes(), 2) as started:
        yield started


def count_existing(address: str, keys: list[str]) -> int:
    done = subprocess.run(
        [sys.executable, "-c", EXIST, address, *keys], capture_output=True, text=True, timeout=scale(60), check=True
    )
    return int(done.stdout.split()[-1])


def test_keys_of_the_file_reach_the_standby_of_another_user(tmp_path: Path) -> None:
    own = CacheKeys("own-access-key", "own-secret-key")
    flags = {"datasystem.args.system_access_key": own.access_key, "datasystem.args.system_secret_key": own.secret_key}
    group = {"groups.serve.standby": True, "groups.serve.user": system_users()[0]}
    with yrnode(node_file(cache=True, checks=RARE_TESTS).changed(flags | group), start=False) as node:
        node.start(prefix=opened(node))
        node.wait_ready()
        assert use_worker(get_worker(node), own.variables, tmp_path, "k", "value") == "value"
        assert use_worker(get_worker(node), {}, tmp_path, "k") == REJECTED
        run_command(node, "kv-check", "--count", "2")
        ranks = ("rank/serve/0", "rank/serve/1")
        node.wait(
            "standbys", lambda: all((node.component(r)["standby"] or {}).get("state") == "waiting" for r in ranks)
        )
        standbys = [node.component(rank)["standby"]["pid"] for rank in ranks]
        os.kill(node.pids()[ranks[0]], signal.SIGKILL)
        node.wait("the standbys as ranks", lambda: [node.pids()[rank] for rank in ranks] == standbys)
        node.wait_ready()
        wait_for_hit(node, *(url(node, rank) for rank in ranks))


def test_a_worker_that_cannot_get_the_keys_works_and_is_reported(tmp_path: Path) -> None:
    """With datasystem 0.8.1, because `bin.dscli` may not be a wrapper since 0.10."""
    python = build_checkout() / "python"
    wrapper = write_isolated_dscli(tmp_path, python, build_checkout() / "dscli")
    file = node_file(cache=True, checks=RARE_TESTS).changed(use_datasystem() | {"bin.dscli": wrapper})
    with yrnode(file, ready=True) as node:
        wait_for_hit(node, url(node, "rank/serve/0"), url(node, "rank/serve/1"))
        assert use_worker(get_worker(node), {}, tmp_path, "k", "value", python=python) == "value"
        node.wait("the problem", lambda: "accepts every client" in "".join(list_key_problems(node)))


def test_only_the_cluster_and_a_program_with_its_file_use_the_workers(nodes: RunningCluster, tmp_path: Path) -> None:
    first, second = nodes["n0"], nodes["n1"]
    path = second.home / CACHE_KEYS_FILE
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    sourced = subprocess.check_output(["sh", "-c", f"set -a; . {path}; env"], env={}, text=True)
    keys = dict(line.split("=") for line in sourced.splitlines() if line.startswith("DATASYSTEM"))
    assert keys == read_key_variables(first.home)

    assert use_worker(get_worker(first), keys, tmp_path, "k", "of the cluster") == "of the cluster"
    for env in ({}, keys | {SECRET_VARIABLE: "wrong"}):
        assert use_worker(get_worker(second), env, tmp_path, "k", "of another program") == REJECTED
    assert use_worker(get_worker(second), keys, tmp_path, "k") == "of the cluster"
    wait_for_shared_cache(nodes)
    run_command(first, "kv-check", "--count", "2")
    assert list_key_problems(first) == []

    secret = keys[SECRET_VARIABLE]
    holders = {name for name, pid in second.pids().items() if secret in read_environment(pid).values()}
    # The worker erases its variables.
    assert holders == {"rank/serve/1", "service/client"}
    texts = read_existing([*Path("/proc").glob("[0-9]*/cmdline"), *second.home.parent.rglob("*.log"), second.output])
    texts |= {
        name: second.cli(*name.split()).stdout for name in ("render", "status -o json", "logs worker", "events")
    }
    run_command(second, "collect", str(tmp_path / "archive.tar.gz"))
    with tarfile.open(tmp_path / "archive.tar.gz") as archive:
        texts |= {each.name: repr(archive.extractfile(each).read()) for each in archive if each.isfile()}
    assert any("/cache-keys" in text for name, text in texts.items() if name.endswith("etcd.jsonl"))
    assert [name for name, text in texts.items() if any(key in text for key in keys.values())] == []


def test_kv_check_reads_keys_on_another_node(nodes: RunningCluster) -> None:
    done = nodes["n0"].cli("kv-check", "--count", "8", "--sizes", "4KB,256KB", "--concurrency", "2", "-o", "json")
    found = json.loads(done.stdout)
    assert (done.returncode, found["good"], found["same_worker"], found["not_deleted"]) == (0, True, False, 0)
    assert (found["from"], found["to"]) == ("n0", "n1")
    assert [(s["size"], s["keys"], s["hits"]) for s in found["sizes"]] == [(4096, 8, 8), (256 << 10, 8, 8)]
    assert all(0 < s[k]["p50"] <= s[k]["p99"] for s in found["sizes"] for k in ("set_ms", "get_ms"))
    done = nodes["n0"].cli("kv-check", "--from", "n1", "--to", "n0", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(node in done.stdout for node in ("n0", "n1"))


def test_kv_check_with_a_single_worker_is_reported_as_such(nodes: RunningCluster) -> None:
    done = nodes["n1"].cli("kv-check", "--to", "n1", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "worker" in done.stdout


def test_the_cache_statistics_of_all_nodes_are_added_up(nodes: RunningCluster) -> None:
    """Each daemon counts the cache hits of its own ranks."""
    first, other = url(nodes["n0"], "rank/serve/0"), url(nodes["n1"], "rank/serve/1")

    def read_statistics() -> dict[str, Any]:
        prompt = " ".join(f"{time.time_ns()}-{i}" for i in range(100))
        for server in (first, other):
            ask(server, 20, prompt=prompt)
        found: dict[str, Any] = json.loads(nodes["n1"].cli("cache", "--all", "-o", "json").stdout)
        reader = found["nodes"]["n1"]["ranks"].get("rank/serve/1")
        return found if reader and reader["tokens"]["total"]["external_hits"] else {}

    found = nodes.wait("hits", read_statistics, 60)
    assert list(found["nodes"]) == ["n0", "n1"]
    rows = {rank: row for node in found["nodes"].values() for rank, row in node["ranks"].items()}
    assert list(rows) == ["rank/serve/0", "rank/serve/1"]
    for tier in ("local_queries", "external_hits"):
        assert found["all"]["tokens"]["total"][tier] == sum(r["tokens"]["total"][tier] for r in rows.values())
    assert 0 < found["all"]["eff_total"] < 1


def test_the_helper_of_kv_check_deletes_its_keys_if_its_parent_is_killed(
    nodes: RunningCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in read_key_variables(nodes["n0"].home).items():
        monkeypatch.setenv(name, value)
    own = load_cluster(nodes["n0"].config)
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


def test_ctrl_c_ends_kv_check_and_its_helper(nodes: RunningCluster) -> None:
    argv = [str(BIN / "yrnode"), "kv-check", "--config", str(nodes["n0"].config), "--node", "n0"]
    argv += ["--count", "15000", "--sizes", "1KB"]
    child = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
    try:
        children = Path(f"/proc/{child.pid}/task/{child.pid}/children")
        nodes.wait("its helper", lambda: children.read_text().split(), 30)
        # To all of its processes, as a terminal does.
        os.killpg(child.pid, signal.SIGINT)
        out, _ = child.communicate(timeout=scale(60))
        assert (child.returncode, out) == (130, b"")
        with pytest.raises(ProcessLookupError):
            os.killpg(child.pid, 0)
    finally:
        child.kill()
        child.wait()
