"""Streams of real vllm-ascend continue after a cut or a device error. The lab's worker recites their answers.

The tests share one stack.
"""

import asyncio
import json
from functools import partial

import pytest

from tests.ascend.real_stages import injected
from tests.ascend.reciting import CASES, PROVEN, RECITING_ENV
from tests.support import recited, vllm_interface
from tests.support.ascend import RANK_ENV, RUNS_AHEAD_ENV
from tests.support.ascend_cluster import build_group
from tests.support.ascend_releases import NEWEST
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from tests.support.streams import TEXT, read_any_stream
from tests.support.waiting import until
from yrnode.injected.middleware import marks

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200)]
RANK = "rank/serve/0"
MTP = {"speculative-config": {"method": "deepseek_mtp", "num_speculative_tokens": 3}}


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def node(lab, faults):
    env = RANK_ENV | lab.quick_env | RECITING_ENV | RUNS_AHEAD_ENV | {"ASCEND_LAB_FAULTS": faults}
    args = recited.PARSERS | {"distributed-executor-backend": "mp"}
    if lab.release < "0.24":
        # Its parsers lose or misplace text of an unbroken stream too, if a busy API server takes two steps at once.
        env["ASCEND_LAB_STEP_SECONDS"] = "0.2"
    if lab.release > "0.35":
        # With a stop string, the parsers of 0.23 divide an unbroken stream differently for each size of a step.
        args |= MTP
    group = build_group(lab, {}, args=args, env=env)
    with relayed({"serve": group}, programs={"vllm": lab.vllm, "python": lab.python}) as started:
        started.wait_for_state()
        yield started


async def test_a_cut_after_any_event_changes_nothing(lab, node):
    url = node.get_rank_url("serve")
    assert node.get_proof("serve").startswith(PROVEN)
    assert await recited.list_unequal_answers(url, CASES, 12) == []
    if lab.release == NEWEST:
        assert node.get_proof("serve") == PROVEN
        assert await recited.list_unequal_answers(url, recited.AGENT_CASES, 12) == []
        await assert_other_weights_are_refused(url)


async def test_a_late_device_error_restarts_the_rank_and_costs_no_token(node, faults):
    """Only the worker's output thread gets the error. Before 0.26, vLLM does not catch it there."""
    requests = {**recited.WITH_TOOLS, TEXT: recited.CASES["text"][1]}
    counts = {}
    async with open_client() as http:
        read = partial(read_any_stream, http, node.url)
        expected = [await read(path, body) for path, body in requests.items()]
        resumed = node.read_counts()["resumed"]
        with injected(faults / "step", "sleep 0.2"):
            streams = asyncio.gather(
                *(read(*each, partial(counts.__setitem__, each[0])) for each in requests.items())
            )
            await until(lambda: len(counts) == len(requests) and min(counts.values()) > 5)
            with injected(faults / "output", "bad"):
                await until(lambda: node.component(RANK)["state"] not in ("ready", "unhealthy"), 60)
        assert await streams == expected
    node.wait("the counts", lambda: node.read_counts()["resumed"] == resumed + len(requests))
    (culprit,) = json.loads(node.get("/incidents")[1])[0]["culprits"]
    assert "error code:507015" in culprit["detail"]
    assert node.get_restart_cause().startswith((f"{RANK} on n0 exited", f"{RANK} on n0 lost a process"))


def test_the_relay_knows_every_route_and_sampling_parameter(lab):
    vllm_interface.assert_is_known(lab.python)


async def assert_other_weights_are_refused(url):
    ticket = marks.create_ticket(b',[0,[[1]],[0,0],""]')
    async with open_client() as http:
        for path, body in recited.WITH_TOOLS.items():
            async with http.post(url + path, json={**body, "stream": True, marks.ARGUMENTS: ticket}) as answer:
                blocks = (await answer.read()).split(b"\n\n")
            assert blocks[:2] == [b": yr1 begin serve", b": yr1 refuse the model's weights have changed"], path
