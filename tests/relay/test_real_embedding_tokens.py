"""The embeddings of a real vLLM on CPU have their tokens in the access log, also where `usage` is not at the end."""

import json

import pytest

from tests.support import vllm
from tests.support.forking_vllm import build_forking_env
from tests.support.relayed_node import relayed
from tests.support.token_usage import UsageClient

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(900)]


async def test_embeddings_have_their_tokens(http):
    env = build_forking_env()
    args = {**vllm.ARGS, "served-model-name": "tiny", "runner": "pooling", "convert": "embed"}
    group = {"model": f"{env['MODELS']}/tiny-dense", "args": args, "env": vllm.select_rank_env(env)}
    with relayed({"serve": group}, programs={"vllm": f"{vllm.LAB}/venv/bin/vllm"}) as node:
        node.wait_for_state()
        client = UsageClient(http, node.url, next(node.dir.rglob("requests")))
        for path, fields in (
            ("/v1/embeddings", {"input": ["one two three", "four"]}),
            ("/v1/rerank", {"query": "one", "documents": ["two three " * 20] * 20}),
        ):
            text, (prompt, cached, completion) = await client.send(path, {"model": "tiny", **fields})
            assert (prompt, completion) == (json.loads(text)["usage"]["total_tokens"], 0)
            assert 0 <= cached < prompt
