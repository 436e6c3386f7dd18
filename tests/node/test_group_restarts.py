"""Which groups restart after a fault, and which rank every node names. Two daemons on a host without dscli."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import RARE_TESTS, cluster_file, fake_group, free_everywhere
from tests.support.keys import stored

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
GROUPS = ("prefill", "decode", "serve")


@pytest.fixture(scope="module")
def hold(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """No rank starts while this file exists."""
    return tmp_path_factory.mktemp("hold") / "hold"


@pytest.fixture(scope="module")
def pair(hold: Path) -> Iterator[RunningCluster]:
    port = free_everywhere(2, 2)
    devices = {"n0": [7], "n1": [7]}
    groups = {
        "prefill": fake_group({"n0": 1}, port, restart_with=["decode"]),
        "decode": fake_group({"n1": 1}, port),
        "serve": fake_group({"n0": 1, "n1": 1}, port + 1, devices=devices),
    }
    script = f'while [ -e {hold} ]; do sleep 0.1; done; exec {sys.executable} -m yrnode.fake_vllm "$@"'
    programs = {"vllm": ["sh", "-c", script, "sh"], "dscli": "/missing"}
    file = cluster_file(2, groups=groups, checks=RARE_TESTS, bin=programs)
    with cluster(file, 2, ready=True) as found:
        yield found


def get_generations(c: RunningCluster) -> dict[str, int]:
    """The generation of each group, according to etcd."""
    return {name: stored(c["n0"], name)["generation"] for name in GROUPS}


def wait_for_restart(c: RunningCluster, before: dict[str, int], *groups: str) -> None:
    """Each of these groups must restart once, and no other."""

    def has_restarted() -> bool:
        records = {name: stored(c["n0"], name) for name in groups}
        are_new = all(r["generation"] > before[name] and r["state"] == "running" for name, r in records.items())
        return are_new and c.is_serving(*GROUPS)

    c.wait(f"the restart of {groups}", has_restarted)
    assert get_generations(c) == {name: generation + (name in groups) for name, generation in before.items()}


def test_the_commands_work_without_the_datasystem(pair: RunningCluster) -> None:
    assert [name for name in pair.pids() if " rank/" not in name] == ["n0 etcd"]
    pair["n1"].wait_for_etcd()
    for command, code in {"status": 0, "verify": 0, "cache": 0, "render": 0, "apply": 0, "kv-check": 2}.items():
        done = pair["n1"].cli(command, timeout=90)
        assert done.returncode == code, done


def test_both_nodes_name_the_killed_rank_and_not_the_one_that_restarts_with_it(
    pair: RunningCluster, hold: Path
) -> None:
    before, earlier = get_generations(pair), {i["name"] for i in json.loads(pair["n0"].get("/incidents")[1])}
    pair.wait("idle engines", lambda: all(node.is_idle() for node in pair.nodes.values()))
    hold.touch()
    os.kill(pair["n1"].pids()["rank/serve/1"], signal.SIGKILL)
    pair.wait("the restart", lambda: pair["n0"].component("rank/serve/0")["generation"] == 2)
    assert pair["n0"].component("rank/serve/0")["last_failure"] is None
    stop = pair["n0"].find_events("stopping")[-1]
    assert (stop["reason"], stop["message"]) == ("group", "group restart (serve/2)")
    for node in pair.nodes.values():
        (incident,) = (i for i in json.loads(node.get("/incidents")[1]) if i["name"] not in earlier)
        assert [(c["component"], c["node"]) for c in incident["culprits"]] == [("rank/serve/1", "n1")]
        for text in (node.cli("incidents").stdout, node.cli("events").stdout, node.get("/")[1]):
            assert "rank/serve/1 on n1" in text
            assert "rank/serve/0 on n0" not in text
    hold.unlink()
    wait_for_restart(pair, before, "serve")


def test_a_failure_of_one_coupled_group_restarts_both_once(pair: RunningCluster) -> None:
    """Although no node has ranks of both, and only the other group has `restart_with`."""
    before, pids = get_generations(pair), pair.pids()
    os.kill(pids["n1 rank/decode/0"], signal.SIGKILL)
    wait_for_restart(pair, before, "prefill", "decode")
    changed = {name for name, pid in pair.pids().items() if pid != pids[name]}
    assert changed == {
        "n0 rank/prefill/0",
        "n1 rank/decode/0",
    }
    prefill, decode = (stored(pair["n0"], name) for name in ("prefill", "decode"))
    assert (decode["failures"], prefill["failures"], prefill["cause"]["reason"]) == (1, 0, "coupled")


def test_a_restart_names_the_coupled_group(pair: RunningCluster) -> None:
    before = get_generations(pair)
    done = pair["n0"].cli("restart", "prefill", "--yes")
    assert done.returncode == 0
    assert "decode" in done.stdout
    wait_for_restart(pair, before, "prefill", "decode")
