"""Two real vLLMs on CPU move KV blocks with NIXL. Their responses through the relay equal those of one rank."""

import asyncio
import contextlib
import random
import shutil
import subprocess
from dataclasses import dataclass

import pytest

from tests.support import vllm
from tests.support.ports import allocate_ports
from tests.support.relay import open_client
from tests.support.relayed_node import STAGES, relayed
from tests.support.streams import CHAT, TEXT
from tests.support.text_client import APIS, TextClient, build_body
from yrnode.injected.middleware import handoff_terms

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(1200)]
PROMPT_TOKENS = 200
DECODE_BLOCKS = 11
"""Of 128 tokens. Four prompts fit, but not with long responses."""
_KEEP_PRINTABLE_TOKENS = """
import sys
from safetensors.torch import load_file, save_file

weights = {name: tensor.clone() for name, tensor in load_file(sys.argv[1]).items()}
weights["lm_head.weight"][:2] = 0
weights["lm_head.weight"][96:] = 0
save_file(weights, sys.argv[1], {"format": "pt"})
"""
"""The text of a response then shows each of its tokens."""
with_and_without_stream = pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])


def build_stage(env, model, role, blocks):
    transfer = {"kv_connector": "NixlConnector", "kv_role": f"kv_{role}", "kv_buffer_device": "cpu"}
    args = {**vllm.ARGS, "served-model-name": "tiny", "dtype": "float32", "max-model-len": 1024, "max-num-seqs": 8}
    args |= {"block-size": 128, "num-gpu-blocks-override": blocks, "kv-transfer-config": transfer}
    # On a CPU, vLLM dies of a request with a seed if it computes the prompt in chunks.
    args["max-num-batched-tokens"] = args["max-num-seqs"] * args["max-model-len"]
    loopback = {
        "UCX_TLS": "tcp,self",
        "UCX_NET_DEVICES": "lo",
        "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
        "VLLM_NIXL_SIDE_CHANNEL_PORT": allocate_ports(1),
    }
    # Without a worker process, a rank starts sooner.
    env = vllm.select_rank_env(env) | loopback | {"VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    # Otherwise the first request for logprobs compiles a kernel for 20 s.
    env["TORCHDYNAMO_DISABLE"] = "1"
    return {"role": role, "model": model, "args": args, "env": env}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    env = vllm.lab_env()
    programs = {name: f"{vllm.LAB}/venv/bin/{name}" for name in ("vllm", "python")}
    model = shutil.copytree(f"{env['MODELS']}/tiny-dense", tmp_path_factory.mktemp("printable") / "model")
    subprocess.run(
        [programs["python"], "-c", _KEEP_PRINTABLE_TOKENS, model / "model.safetensors"], env=env, check=True
    )
    groups = {
        "prefill": build_stage(env, model, "producer", 512),
        "decode": build_stage(env, model, "consumer", DECODE_BLOCKS),
    }
    with relayed(groups, STAGES, programs) as node:
        node.wait_for_state()
        yield node
        assert [group["generation"] for group in node.status()["groups"].values()] == [1, 1]


def create_prompt(source):
    """Each has few different letters, so that even a random model responds differently to each."""
    return "".join(source.choices(source.sample("BCDFGJKPQXZ0123456789", 3), k=PROMPT_TOKENS))


@dataclass(frozen=True)
class Stages:
    relay: TextClient
    prefill: TextClient
    decode: TextClient
    source: random.Random

    def create_prompt(self):
        return create_prompt(self.source)

    async def compare(self, path, body):
        """Assert that the prefill rank alone gives the same response. Return its texts."""
        through_both = await self.relay.send(path, body)
        alone = await self.prefill.send(path, body)
        assert alone.is_complete, alone
        assert alone.texts[0]
        assert through_both == alone
        return alone.texts

    async def count_prompt_tokens_of_decode(self, source):
        return await self.decode.read_metric("prompt_tokens_by_source_total", source)


@contextlib.asynccontextmanager
async def cancelling_streams(relay, source):
    async def cancel_streams():
        while not stopping.is_set():
            path = source.choice(APIS)
            body = build_body(path, create_prompt(source), 500, stream=True)
            reply = await relay.send(path, body, cancel_after_s=source.uniform(0.005, 0.25))
            assert not reply.error

    stopping = asyncio.Event()
    task = asyncio.create_task(cancel_streams())
    try:
        yield
    finally:
        stopping.set()
        await task


@pytest.fixture(params=["alone", "beside cancels"])
async def stages(node, request):
    async with open_client() as http, contextlib.AsyncExitStack() as stack:
        urls = node.url, node.get_rank_url("prefill"), node.get_rank_url("decode")
        relay, prefill, decode = (TextClient(http, url) for url in urls)
        if request.param != "alone":
            await stack.enter_async_context(cancelling_streams(relay, random.Random(f"cancels {request.node.name}")))
        yield Stages(relay, prefill, decode, random.Random(request.node.name))


@with_and_without_stream
async def test_all_apis(stages, stream):
    transferred = await stages.count_prompt_tokens_of_decode("external_kv_transfer")
    for path in APIS:
        await stages.compare(path, build_body(path, stages.create_prompt(), 24, stream=stream))
    transferred = await stages.count_prompt_tokens_of_decode("external_kv_transfer") - transferred
    assert transferred >= len(APIS) * (PROMPT_TOKENS - 1)
    assert await stages.decode.read_metric("nixl_bytes_transferred_sum")


@with_and_without_stream
async def test_two_choices(stages, stream):
    # At a usual temperature, the text of a random model would depend only on the seed.
    sampling = {"n": 2, "temperature": 0.03, "seed": 1}
    for path in (CHAT, TEXT):
        texts = await stages.compare(path, build_body(path, stages.create_prompt(), 24, stream=stream, **sampling))
        assert len(set(texts.values())) == 2


@with_and_without_stream
async def test_two_prompts(stages, stream):
    prompts = [stages.create_prompt(), stages.create_prompt()]
    texts = await stages.compare(TEXT, build_body(TEXT, prompts, 24, stream=stream))
    assert len(set(texts.values())) == 2
    # Wrong blocks would stay in decode's prefix cache.
    await stages.compare(TEXT, build_body(TEXT, prompts[1], 24, stream=stream))


@with_and_without_stream
@pytest.mark.parametrize("stages", ["alone"], indirect=True)
async def test_echo(stages, stream):
    for path, fields in [(CHAT, {}), (CHAT, {"n": 2, "temperature": 0.03, "seed": 1}), (TEXT, {})]:
        await stages.compare(path, build_body(path, stages.create_prompt(), 8, stream=stream, echo=True, **fields))
    await stages.compare(TEXT, build_body(TEXT, stages.create_prompt(), 0, stream=stream, echo=True))


@pytest.mark.parametrize("stages", ["alone"], indirect=True)
async def test_a_response_has_no_logprobs_of_a_prompt_that_decode_has_not_computed(stages):
    body = build_body(CHAT, stages.create_prompt(), 8, echo=True)
    async with stages.relay.post(CHAT, body) as response:
        assert (await response.json())["prompt_logprobs"] is None
    assert (await stages.relay.send(CHAT, {**body, "logprobs": True})).error.startswith("400")
    await stages.compare(CHAT, {**body, "logprobs": True, "stream": True})
    await stages.compare(f"{CHAT}/batch", {**body, "messages": [body["messages"]] * 2})


@with_and_without_stream
async def test_a_preemption(stages, stream):
    before = await stages.decode.read_metric("num_preemptions_total")
    bodies = {path: build_body(path, stages.create_prompt(), 140, stream=stream) for path in APIS}
    await asyncio.gather(*(stages.compare(path, body) for path, body in bodies.items()))
    assert await stages.decode.read_metric("num_preemptions_total") > before


@pytest.mark.parametrize("stages", ["alone"], indirect=True)
async def test_the_blocks_of_another_prompt_are_refused_and_would_change_the_response(stages):
    async def compute_other_prompt():
        other = build_body(TEXT, stages.create_prompt(), 1, kv_transfer_params={"do_remote_decode": True})
        async with stages.prefill.post(TEXT, other) as response:
            return (await response.json())["kv_transfer_params"]

    body = build_body(TEXT, stages.create_prompt(), 24)
    refused = await stages.decode.send(TEXT, {**body, "kv_transfer_params": await compute_other_prompt()})
    assert refused.error.startswith("500")
    # The refused blocks have not stayed in decode's prefix cache.
    await stages.compare(TEXT, body)

    blocks = await compute_other_prompt()
    del blocks[handoff_terms.KEY]
    body = build_body(TEXT, stages.create_prompt(), 24)
    wrong = await stages.decode.send(TEXT, {**body, "kv_transfer_params": blocks})
    assert wrong.is_complete
    assert wrong.texts != (await stages.prefill.send(TEXT, body)).texts
