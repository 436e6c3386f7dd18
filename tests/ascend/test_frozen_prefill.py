"""A real prefill engine goes on, and frees blocks at the connector's timeout, while its API server is frozen."""

import asyncio
import contextlib
import os
import signal

import pytest

from tests.ascend.real_stages import injected, running_stages
from tests.support.block_cluster import create_text
from tests.support.relay import open_client
from tests.support.stage_faults import EARLY_RELEASE, EXPIRY, TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(900)]
LOAD = Load(clients=1, stream_s=1, expect_text=lambda _: "a" * TOKENS)


@contextlib.contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def test_decode_reads_no_blocks_that_expired_during_the_freeze(lab, tmp_path):
    # Three of them fill prefill's KV cache, and the others then reuse their blocks.
    prompts = [create_text(45.2) for _ in range(6)]
    with running_stages(lab, tmp_path, env={"VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": "4"}) as node:
        node.wait("the proofs", lambda: node.get_proof("decode").startswith("an interrupted test stream was resumed"))
        server = node.pids()["rank/prefill/0"]
        async with open_client() as http:
            relay = TextClient(http, node.url)
            stages = StageFaults(node, relay, LOAD)

            async def has_queue():
                return await stages.connect("prefill").read_metric("num_requests_waiting") >= 3

            with contextlib.ExitStack() as freeze:
                with injected(tmp_path / "step", "sleep 0.5"):
                    sending = asyncio.gather(*(relay.send(TEXT, build_body(TEXT, each, TOKENS)) for each in prompts))
                    await until(has_queue)
                    freeze.enter_context(frozen(server))
                await until(lambda: stages.count_log_lines(EXPIRY) >= 3)
            assert [(reply.texts[0], reply.error) for reply in await sending] == [("a" * TOKENS, "")] * len(prompts)
            assert not stages.count_log_lines(EARLY_RELEASE)
