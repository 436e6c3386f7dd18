"""Two replicas behind the relay, of which the cluster file gives one vLLM's real Rust frontend."""

import asyncio
import os
import signal
from functools import partial

import psutil
import pytest

from tests.ascend.reciting import PROVEN
from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import MODEL, build_group
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import relayed
from tests.support.waiting import until
from yrnode.programs.vllm.spec.rust_frontend import VARIABLE

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.release,
    pytest.mark.one_release,
    pytest.mark.heavy,
    pytest.mark.timeout(900),
]
STREAMS = 8
TOKENS = 300


@pytest.fixture(scope="module")
def node(lab, tmp_path_factory):
    """A script of `env_from` asks for the Rust frontend in both."""
    script = tmp_path_factory.mktemp("scripts") / "env.sh"
    script.write_text(f"export {VARIABLE}=1\n")
    env = RANK_ENV | lab.quick_env
    groups = {
        "python": build_group(lab, {}, model="dense", env=env),
        "rust": build_group(lab, {}, model="dense", env=env | {VARIABLE: "1"}),
    }
    with relayed(groups, programs={"vllm": lab.vllm, "python": lab.python}, env_from=[script]) as started:
        started.wait_ready(300)
        started.wait_for_state()
        yield started


def has_rust_frontend(node, group):
    return any(child.name() == "vllm-rs" for child in psutil.Process(node.pids()[f"rank/{group}/0"]).children())


def test_only_the_cluster_file_turns_it_on_and_no_check_fails(node):
    assert (has_rust_frontend(node, "python"), node.get_proof("python")) == (False, PROVEN)
    assert has_rust_frontend(node, "rust")
    verified = node.cli("verify", timeout=200)
    assert verified.returncode == 0, verified.stdout + verified.stderr
    checks = node.component("rank/rust/0")["checks"]
    assert "resume" not in checks
    assert {name: check["detail"] for name, check in checks.items() if check["status"] == "fail"} == {}
    assert checks["progress"]["status"] == "ok"
    assert node.status()["problems"] == []


async def test_it_serves_streams_and_continues_none_of_a_killed_replica(node):
    """A new response after the beginning of the old one would have too many tokens."""
    counts = {}
    async with open_client() as http:
        bodies = ({"model": MODEL, "prompt": f"{n} " * 300, "max_tokens": TOKENS} for n in range(STREAMS))
        streams = [
            asyncio.create_task(read_stream(http, node.url, body, partial(counts.__setitem__, n)))
            for n, body in enumerate(bodies)
        ]
        await until(lambda: len(counts) == STREAMS and min(counts.values()) > 10)
        os.kill(node.pids()["rank/python/0"], signal.SIGKILL)
        responses = await asyncio.gather(*streams)
    node.wait("an interrupted stream", lambda: node.read_counts()["resumed"] or node.read_counts()["lost"])
    assert {(each.parts["text"], each.ids) for each in responses if not each.error} == {("a" * TOKENS, 1)}
    assert all(len(each.parts["text"]) < TOKENS for each in responses if each.error)
    assert node.status()["groups"]["rust"]["generation"] == 1
