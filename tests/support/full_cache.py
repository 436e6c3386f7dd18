"""One rank with an external cache, whose KV cache a single client fills."""

import contextlib
import json
import secrets
import urllib.request

from tests.support.ascend import RANK_ENV
from tests.support.cluster_file import node_file
from tests.support.node import open_url
from tests.support.waiting import scale

RANK = "rank/serve/0"
MODEL = "tiny"
BLOCKS = 128
BLOCK_TOKENS = 128
MAX_TOKENS = 16000
STEP_S = 0.1
FLAGS = {
    "served-model-name": MODEL,
    "block-size": BLOCK_TOKENS,
    "num-gpu-blocks-override": BLOCKS,
    "max-model-len": MAX_TOKENS,
}


def build_file(lab):
    changes = {
        "bin.vllm": lab.vllm,
        "groups.serve.model": lab.get_model(),
        "groups.serve.env": RANK_ENV | lab.quick_env | {"ASCEND_LAB_STEP_SECONDS": str(STEP_S)},
        # The starting rank takes the CPU from the worker.
        "datasystem.node_timeout": "30s",
        "datasystem.node_dead_timeout": "60s",
    }
    return node_file(1, cache=True, args=FLAGS).changed(changes)


@contextlib.contextmanager
def fill_cache(base, free_blocks):
    """The client's answer takes another block every 13 s, and ends when three are left."""
    prompt = [secrets.randbelow(256) for _ in range((BLOCKS - free_blocks) * BLOCK_TOKENS)]
    body = {"model": MODEL, "prompt": prompt, "max_tokens": MAX_TOKENS - len(prompt)}
    data = json.dumps({**body, "stream": True, "ignore_eos": True}).encode()
    request = urllib.request.Request(f"{base}/v1/completions", data, {"Content-Type": "application/json"})
    with open_url(request, timeout=scale(120)) as answer:
        assert b"choices" in answer.readline()
        yield
