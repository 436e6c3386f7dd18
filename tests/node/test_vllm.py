"""Two real ranks on CPU with standbys and fault tolerance, and the demo with a real model."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.node.test_standby import RANKS, check_instances, kill_engine, wait_for_standbys
from tests.support import vllm
from tests.support.counting_client import read_traffic, stream_answer
from tests.support.fault_tolerance import time_real_retry
from tests.support.forking_vllm import build_forking_env
from tests.support.node import BIN
from tests.support.vllm import RealNode
from tests.support.waiting import scale
from yrnode.process import process_table

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(900)]
FAULT_PLUGIN = Path(__file__).parents[1] / "tools/vllm_fault_plugin"


@pytest.fixture(scope="module")
def trigger(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The ranks raise an exception in the next step after this file was created."""
    return tmp_path_factory.mktemp("faults") / "fault"


@pytest.fixture(scope="module")
def node(trigger: Path) -> Iterator[RealNode]:
    env = build_forking_env(FAULT_PLUGIN) | {"INJECT_FAULT_FILE": str(trigger)}
    args = {"enable-fault-tolerance": True, "all2all-backend": "deepep_low_latency"}
    with vllm.running(vllm.real(env, model="tiny-moe", ranks=2, args=args, standby=True)) as node:
        yield node


def test_a_real_rank_serves_without_an_external_cache(node: RealNode) -> None:
    done = node.cli("verify", "-o", "json", timeout=120)
    report = json.loads(done.stdout)
    assert done.returncode == 0, report
    assert report["completion"] is True
    assert report["external_cache_hits"] == "not configured"
    # Each rank gets the prompt of the other.
    assert [rank["local_hits"] for rank in report["ranks"].values()] == [0, 0]
    print(f"\nreal vLLM ready {node.component('rank/serve/0')['start_duration_s']} s after its start")


def test_a_repeated_prompt_counts_as_a_local_hit(node: RealNode) -> None:
    def count_hits() -> float:
        vllm.ask(vllm.url(node, RANKS[0]), 60, prompt=[5] * 300)
        return json.loads(node.get("/cache")[1])["ranks"][RANKS[0]]["tokens"]["total"]["local_hits"]

    node.wait("a hit", count_hits)


def test_the_log_shows_the_phases_of_the_start(node: RealNode) -> None:
    def read_start() -> dict[str, Any]:
        return json.loads(node.get("/starts")[1])["rank/serve/0"]["starts"][0]

    node.wait("the end of the start", lambda: read_start()["outcome"] == "ready")
    assert list(read_start()["phases"]) == ["imports", "weights", "warm-up", "first-answer"]
    print(f"\n{node.cli('starts').stdout}")


def test_the_traffic_has_all_figures_of_a_client(node: RealNode) -> None:
    def has_figures() -> bool:
        stream_answer(endpoint, 8)
        total = read_traffic(node)["total"]
        return all(total[name] for name in ("requests_per_s", "tokens_per_s", "first_token_s", "per_token_s"))

    endpoint = read_traffic(node)["endpoints"][0]
    node.wait("the figures", has_figures)


def test_every_process_of_the_rank_has_its_mark(node: RealNode) -> None:
    leader = node.component("rank/serve/0")["pid"]
    members = vllm.session(leader)
    names = {p.comm for p in members}
    assert any("EngineCor" in n for n in names)
    assert any("Worker" in n for n in names)
    home = str(node.dir / "state")
    unmarked = [str(p) for p in members if process_table.read_marks(p.pid)[1] != home]
    assert unmarked == []


def test_the_engines_retry_after_an_exception_without_new_processes(node: RealNode, trigger: Path) -> None:
    generation = vllm.generation(node)
    for _ in range(2):
        print(f"answers {time_real_retry(node, trigger):.2f} s after the exception")
    assert vllm.generation(node) == generation


def test_the_ranks_start_from_their_standbys(node: RealNode) -> None:
    standbys = wait_for_standbys(node, vllm.READY_S)
    assert kill_engine(node, vllm.READY_S) == standbys
    assert all(vllm.ask(vllm.url(node, rank), 120)["choices"] for rank in RANKS)
    check_instances(node)


def test_a_stop_leaves_no_processes_and_no_shared_memory(node: RealNode) -> None:
    assert node.stop(120) == 0
    assert (node.left(), node.shm.left()) == ([], set())


def test_the_demo_runs_with_a_real_model() -> None:
    # Without a worker process, a rank starts sooner.
    lab = vllm.lab_env() | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    argv = [str(BIN / "yrnode"), "demo", "--once", "-o", "json", "--model", f"{lab['MODELS']}/tiny-dense", "--"]
    flags = [w for w in shlex.split(lab["COMMON"]) if w not in ("--served-model-name", "tiny")]
    done = subprocess.run(
        [*argv, *flags], capture_output=True, text=True, timeout=scale(800), check=False, env={**os.environ, **lab}
    )
    assert done.returncode == 0, done
    result = json.loads(re.search(r"^\{.*\}$", done.stdout, re.MULTILINE)[0])
    assert result["ready"] is True
    assert result["verify"] == {"completion": True, "external_cache_hits": "not configured"}
    assert result["left_over"] == []
