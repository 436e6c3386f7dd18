"""Streams of a real vLLM on CPU continue after a cut, and after a kill."""

import json
import os
import random
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.support import recited, vllm
from tests.support.certs import make_certs
from tests.support.forking_vllm import build_forking_env
from tests.support.relayed_node import relayed
from tests.support.sdk_clients import KEY, stream_during

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(3000)]
TOOLS = Path(__file__).parents[1] / "tools"
PYTHON = f"{vllm.LAB}/venv/bin/python"
PROGRAMS = {"vllm": f"{vllm.LAB}/venv/bin/vllm"}
ROUTER = {"kind": "vllm-router"}
SPECULATION = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}
PLAIN_CASES = ("hidden", "forced")
"""tests/ascend/test_resumed_streams.py has the other cases without speculation."""


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    env = build_forking_env()
    model = tmp_path_factory.mktemp("reciting")
    subprocess.run(
        [PYTHON, TOOLS / "make_reciting_model.py", model, json.dumps(recited.ANSWERS)], env=env, check=True
    )
    args = {**vllm.ARGS, **recited.PARSERS, "dtype": "float32", "served-model-name": "tiny", "max-num-seqs": 8}
    return {"model": str(model), "args": args, "env": vllm.select_rank_env(env)}


async def test_a_cut_after_any_event_changes_nothing(group):
    speculating = {**group, "args": {**group["args"], "speculative-config": SPECULATION}}
    # The two nodes start at the same time.
    with (
        relayed({"blue": group}, ROUTER, PROGRAMS) as plain,
        relayed({"blue": speculating}, ROUTER, PROGRAMS) as speculative,
    ):
        for node, cases in ((plain, PLAIN_CASES), (speculative, recited.COMPLETION_CASES)):
            node.wait_for_state()
            assert node.get_proof("blue") == "an interrupted test stream was resumed"
            router = node.component("router")["checks"]["health"]["detail"].partition("/health")[0]
            assert await recited.list_unequal_answers(router, cases, 8) == []
        assert await recited.list_unequal_answers(speculative.get_rank_url("blue"), recited.AGENT_CASES, 8) == []
        assert [node.status()["groups"]["blue"]["generation"] for node in (plain, speculative)] == [1, 1]


async def test_ten_kills_lose_no_stream_of_the_real_clients(group, tmp_path):
    def kill_ten_times():
        generator = random.Random(1)
        for _ in range(5):
            for name in generator.sample(["blue", "green"], 2):
                answered = node.read_counts()["answered"]
                node.wait("answers", lambda least=answered + 8: node.read_counts()["answered"] > least, 300)
                time.sleep(generator.uniform(0, 2))
                title = generator.choice(["", "EngineCor"])
                os.kill(vllm.member(node, f"rank/{name}/0", title).pid, signal.SIGKILL)
            node.wait("the fault", lambda: node.status()["service"]["state"] != "serving")
            node.wait_for_state()

    certs = make_certs(tmp_path)
    tls = {"cert": certs.cert("server"), "key": certs.key("server")}
    group = {**group, "env": {**group["env"], "VLLM_API_KEY": KEY}}
    with relayed({"blue": group, "green": group}, {"kind": "relay"}, PROGRAMS, {"tls": tls}) as node:
        node.wait_for_state()
        whole = await stream_during(kill_ten_times, node.url, certs.ca, recited.WITH_TOOLS)
        counts = node.read_counts()
        print(counts)
        for answer in whole.values():
            assert {"Which 文件?", '{"path": "甲.py"}', '{"path": "b.md"}'} <= set(answer.parts.values())
        assert (counts["lost"], counts["refused"]) == (0, 0)
        assert counts["resumed"] >= 10
