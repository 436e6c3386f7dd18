"""A long prompt is not killed again and again, and a real hang is restarted with the stacks of its processes."""

from __future__ import annotations

import contextlib
import json
import re
import tarfile
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, node_file
from tests.support.node import yrnode
from tests.support.rank_client import RANK, ask, check, generation, hang_and_recover, url
from tests.support.vllm_package import install_fake_vllm

pytestmark = pytest.mark.long
PREFILL_RATE = 500
ONE_STEP = {
    "fake-prefill-rate": PREFILL_RATE,
    "max-num-batched-tokens": "200k",
    "max-model-len": "200k",
    "shutdown-timeout": 1,
}


def shorten_checks(stall_s: int) -> dict:
    return {
        "rank.progress": {"period": "200ms", "stall_timeout": f"{stall_s}s"},
        "rank.canary": {"period": "2s", "timeout": "1s"},
        "rank.generate": {"period": "1s", "timeout": "1s"},
    }


def create_prompt(step_s: int) -> str:
    return " ".join(["word"] * (step_s * PREFILL_RATE))


@contextlib.contextmanager
def keep_in_flight(base: str, prompt: str) -> Iterator[None]:
    with contextlib.closing(HTTPConnection(base.removeprefix("http://"))) as connection:
        connection.request("POST", "/v1/completions", json.dumps({"prompt": prompt, "max_tokens": 1}))
        yield


def test_a_prompt_beyond_the_limit_is_answered_after_one_restart() -> None:
    limit_s, step_s = 10, 15
    with cluster(cluster_file(2, args=ONE_STEP, checks=shorten_checks(limit_s)), 2, ready=True) as nodes:
        first = generation(nodes["n0"])
        with keep_in_flight(url(nodes["n0"], "rank/serve/0"), create_prompt(step_s)):
            nodes.wait("the restart", lambda: nodes.get_generations() == {(first + 1, "running")}, step_s + 90)
        nodes.wait_ready()
        assert f"{2 * limit_s} s" in nodes["n1"].get_restart_cause()
        # The next attempt reaches the other node, whose new daemon has not seen the stall.
        nodes["n1"].kill()
        nodes["n1"].start()
        nodes.wait_ready()
        nodes.wait("the check", lambda: check(nodes["n1"], "health")[0] == check(nodes["n1"], "progress")[0] == "ok")
        started_at = time.monotonic()
        answer = ask(url(nodes["n1"]), step_s + 90, prompt=create_prompt(step_s), max_tokens=1)
        assert answer["choices"][0]["finish_reason"] == "length"
        assert time.monotonic() - started_at >= step_s
        assert nodes.get_running_generation() == first + 1


def test_a_hang_has_stacks_if_the_version_writes_them(tmp_path: Path) -> None:
    program = install_fake_vllm(tmp_path, "0.35.0")
    with yrnode(node_file(args=ONE_STEP, checks=shorten_checks(10), bin={"vllm": program}), ready=True) as node:
        first, rank = generation(node), "rank/serve/0"
        node.wait("vLLM's own test", lambda: "200" in check(node, "generate", rank)[1])
        # The next start must not get the flag.
        install_fake_vllm(tmp_path, "0.32.0")
        with keep_in_flight(url(node, rank), create_prompt(200)):
            node.wait("its failure", lambda: "probe_timeout" in check(node, "generate", rank)[1])
            _, restart = hang_and_recover(node, first, 60)
        assert "1 request" in restart["message"]
        assert re.search(r"\.py:\d+.*/stacks", restart["detail"])
        assert node.cli("collect", str(tmp_path / "a.tar.gz"), timeout=120).returncode == 0
        with tarfile.open(tmp_path / "a.tar.gz") as archive:
            dumps = [archive.extractfile(name) for name in archive.getnames() if "STACK_DUMP" in name]
            assert any(dump and b"simulate_prefill" in dump.read() for dump in dumps)
        node.wait("no failure without the endpoint", lambda: "this vLLM has no" in check(node, "generate", RANK)[1])
