"""A client gets from the relay what a real vLLM on CPU answers, also after a cut or a kill."""

import asyncio
import json
import os
import random
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.support import recited, vllm, vllm_interface
from tests.support.certs import make_certs
from tests.support.forking_vllm import build_forking_env
from tests.support.relay import relay_before
from tests.support.relayed_node import relayed
from tests.support.sdk_clients import KEY, stream_during
from tests.support.streams import CHAT, RESPONSES, cut_everywhere

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(3000)]
TOOLS = Path(__file__).parents[1] / "tools"
PYTHON = f"{vllm.LAB}/venv/bin/python"
PROGRAMS = {"vllm": f"{vllm.LAB}/venv/bin/vllm"}
ROUTER = {"kind": "vllm-router"}
SPECULATION = {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_max": 3}
PLAIN_CASES = ("hidden", "forced")
"""tests/ascend/test_resumed_streams.py has the other cases without speculation."""
ORIGIN = "https://chat.example"
CORS_RULES = {"origins": [ORIGIN], "methods": ["*"], "headers": ["*"], "allows_credentials": True}
PLAIN_ARGS = {
    "enable-prompt-embeds": True,
    "enable-request-id-headers": True,
    "allowed-origins": json.dumps([ORIGIN]),
    "allow-credentials": True,
}
_ENCODE_EMBEDDING = """
import base64, io, json, sys, torch
from safetensors.torch import load_file

token = json.load(open(f"{sys.argv[1]}/tokenizer.json"))["model"]["vocab"][sys.argv[2]]
row = load_file(f"{sys.argv[1]}/model.safetensors")["model.embed_tokens.weight"][[token]]
torch.save(row, file := io.BytesIO())
print(base64.b64encode(file.getvalue()).decode())
"""


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    env = build_forking_env()
    model = tmp_path_factory.mktemp("reciting")
    subprocess.run(
        [PYTHON, TOOLS / "make_reciting_model.py", model, json.dumps(recited.ANSWERS)], env=env, check=True
    )
    args = {**vllm.ARGS, **recited.PARSERS, "dtype": "float32", "served-model-name": "tiny", "max-num-seqs": 8}
    return {"model": str(model), "args": args, "env": vllm.select_rank_env(env)}


def test_the_relay_knows_every_route_and_sampling_parameter():
    vllm_interface.assert_is_known(PYTHON, vllm.lab_env())


@pytest.fixture(scope="class")
def nodes(group):
    """A plain one, which stores responses, and one with speculation."""
    env = {**group["env"], "VLLM_ENABLE_RESPONSES_API_STORE": "1"}
    storing = {**group, "args": {**group["args"], **PLAIN_ARGS}, "env": env}
    speculating = {**group, "args": {**group["args"], "speculative-config": SPECULATION}}
    # The two nodes start at the same time.
    with (
        relayed({"blue": storing}, ROUTER, PROGRAMS) as plain,
        relayed({"blue": speculating}, ROUTER, PROGRAMS) as speculative,
    ):
        for node in (plain, speculative):
            node.wait_for_state()
        yield plain, speculative
        assert [node.status()["groups"]["blue"]["generation"] for node in (plain, speculative)] == [1, 1]


async def fail_as_router(_):
    raise AssertionError("there is no router")


def build_chat(content, **fields):
    return {"model": "tiny", "temperature": 0, "messages": [{"role": "user", "content": content}], **fields}


async def read_cut_answers(node, body):
    """Return the unbroken answer, and those of streams that are cut at different places."""
    cuts = cut_everywhere(node.get_rank_url("blue"), {"chat": (CHAT, body)}, step=4)
    [(_, whole, broken)] = [each async for each in cuts]
    return whole, list(broken.values())


class TestTwoNodes:
    """The class ends their ranks before the next test needs the cores."""

    async def test_a_cut_after_any_event_changes_nothing(self, nodes):
        plain, speculative = nodes
        for node, cases in ((plain, PLAIN_CASES), (speculative, recited.COMPLETION_CASES)):
            assert node.get_proof("blue") == "an interrupted test stream was resumed"
            router = node.component("router")["checks"]["health"]["detail"].partition("/health")[0]
            assert await recited.list_unequal_answers(router, cases, 8) == []
        assert await recited.list_unequal_answers(speculative.get_rank_url("blue"), recited.AGENT_CASES, 8) == []

    async def test_a_chat_with_embeddings_continues(self, nodes, group):
        command = [PYTHON, "-c", _ENCODE_EMBEDDING, group["model"], "2"]
        data = await asyncio.to_thread(subprocess.check_output, command, env=vllm.lab_env(), text=True)
        whole, broken = await read_cut_answers(
            nodes[0], build_chat([{"type": "prompt_embeds", "data": data.strip()}])
        )
        assert "go on." in whole.parts["content"]
        assert broken == [whole] * len(broken)

    async def test_a_stream_with_bad_words_ends_with_an_error_instead_of_a_banned_word(self, nodes):
        whole, broken = await read_cut_answers(nodes[0], build_chat("2", bad_words=["Done"], max_tokens=30))
        assert "Done" not in whole.parts["content"]
        assert {answer.error["code"] for answer in broken if answer != whole} == {"stream_lost"}
        whole, broken = await read_cut_answers(nodes[0], build_chat("2", bad_words=[], max_tokens=30))
        assert broken == [whole] * len(broken)

    async def test_a_stored_response_is_found_at_its_replica(self, nodes):
        urls = {group: node.get_rank_url("blue") for group, node in zip("ab", nodes, strict=True)}
        first = {"model": "tiny", "input": "2", "max_output_tokens": 4}
        async with relay_before(fail_as_router, router_url="") as relay:
            backends = [{"url": url, "group": group} for group, url in urls.items()]
            await relay.publish(backends=backends, models={group: ["tiny"] for group in urls})
            stored = await (await relay.http.post(urls["a"] + RESPONSES, json=first)).json()
            url = f"{relay.url}{RESPONSES}/{stored['id']}"
            for number in range(10):
                assert await (await relay.http.get(url)).json() == stored
                assert "synchronous" in await (await relay.http.post(f"{url}/cancel")).text()
                turn = {**first, "input": str(number), "previous_response_id": stored["id"], "stream": number > 4}
                text = await (await relay.http.post(relay.url + RESPONSES, json=turn)).text()
                assert f'"previous_response_id":"{stored["id"]}"' in text
            assert (await relay.http.get(f"{url}0")).status == 404

    @pytest.mark.parametrize("origin", [ORIGIN, "https://other.example"])
    async def test_during_an_outage_a_browser_gets_what_the_rank_would_grant(self, nodes, origin):
        async def read_grants(url):
            preflight = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "x-request-id"}
            headers = {"Origin": origin, "X-Request-Id": "job 7"}
            async with (
                relay.http.options(url + CHAT, headers={"Origin": origin, **preflight}) as first,
                relay.http.post(url + CHAT, json=build_chat("2", stream=True), headers=headers) as second,
            ):
                names = ["Access-Control-Allow-Origin", "X-Request-Id"]
                names += ["Access-Control-Allow-Credentials"] if origin == ORIGIN else []
                return first.status, first.headers.get(names[0]), [second.headers.get(name) for name in names]

        async with relay_before(fail_as_router, router_url="", hold_headers=0.1) as relay:
            await relay.publish(backends=[], models={"a": ["tiny"]}, cors_rules=[CORS_RULES])
            assert await read_grants(relay.url) == await read_grants(nodes[0].get_rank_url("blue"))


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
