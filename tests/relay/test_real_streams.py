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
from tests.support.relayed_node import relayed
from tests.support.waiting import scale

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(3000)]
TOOLS = Path(__file__).parents[1] / "tools"
PYTHON = f"{vllm.LAB}/venv/bin/python"
PROGRAMS = {"vllm": f"{vllm.LAB}/venv/bin/vllm"}
ROUTER = {"kind": "vllm-router"}


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    env = vllm.lab_env()
    model = tmp_path_factory.mktemp("reciting")
    subprocess.run(
        [PYTHON, TOOLS / "make_reciting_model.py", model, json.dumps(recited.ANSWERS)], env=env, check=True
    )
    args = {**vllm.ARGS, **recited.PARSERS, "dtype": "float32", "served-model-name": "tiny", "max-num-seqs": 8}
    return {"model": str(model), "args": args, "env": vllm.select_rank_env(env)}


@pytest.mark.parametrize(
    "speculation",
    [
        False,
        {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3},
    ],
    ids=["plain", "speculative"],
)
async def test_a_cut_after_any_event_changes_nothing(group, speculation):
    group = {**group, "args": {**group["args"], "speculative-config": speculation}}
    with relayed({"blue": group}, ROUTER, PROGRAMS) as node:
        node.wait_for_state()
        assert node.get_proof("blue") == "a cut test stream has continued"
        router = node.component("router")["checks"]["health"]["detail"].partition("/health")[0]
        assert await recited.list_unequal_answers(router, recited.CASES) == []
        assert node.status()["groups"]["blue"]["generation"] == 1


def test_ten_kills_lose_no_stream_with_tools(group, tmp_path):
    generator = random.Random(1)
    with relayed({"blue": group, "green": group}, ROUTER, PROGRAMS) as node:
        node.wait_for_state()
        argv = [PYTHON, TOOLS / "openai_clients.py", f"{node.url}/v1", json.dumps(recited.CASES["tools"][0])]
        with subprocess.Popen([*argv, tmp_path / "stop"], stdout=subprocess.PIPE, env=vllm.lab_env()) as clients:
            try:
                for _ in range(5):
                    for name in generator.sample(["blue", "green"], 2):
                        answered = node.read_counts()["answered"]
                        node.wait("answers", lambda least=answered + 8: node.read_counts()["answered"] > least, 300)
                        time.sleep(generator.uniform(0, 2))
                        title = generator.choice(["", "EngineCor"])
                        os.kill(vllm.member(node, f"rank/{name}/0", title).pid, signal.SIGKILL)
                    node.wait("the fault", lambda: node.status()["service"]["state"] != "serving")
                    node.wait_for_state()
                (tmp_path / "stop").touch()
                outcomes = json.loads(clients.communicate(timeout=scale(300))[0])
            finally:
                clients.kill()
        counts = node.read_counts()
        print(outcomes, counts)
        assert list(outcomes) == ['1 ID, tool_calls: read{"path": "甲.py"}read{"path": "b.md"}']
        assert (counts["lost"], counts["refused"]) == (0, 0)
        assert counts["resumed"] >= 10
