"""Streams of real vllm-ascend continue after a cut. The lab's worker recites their answers."""

import pytest

from tests.ascend.reciting import CASES, PROVEN, RECITING_ENV
from tests.support import recited, vllm_interface
from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import build_group
from tests.support.ascend_releases import NEWEST
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from yrnode.injected.middleware import marks

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200)]


def reciting(lab):
    env = RANK_ENV | lab.quick_env | RECITING_ENV
    if lab.release == "0.18.0":
        # Its parsers lose text of an unbroken stream too, if a busy API server takes two steps at once.
        env["ASCEND_LAB_STEP_SECONDS"] = "0.2"
    return build_group(lab, {}, args=recited.PARSERS, env=env)


async def test_a_cut_after_any_event_changes_nothing(lab):
    with relayed({"serve": reciting(lab)}, programs={"vllm": lab.vllm, "python": lab.python}) as node:
        node.wait_for_state()
        url = node.get_rank_url("serve")
        assert node.get_proof("serve").startswith(PROVEN)
        assert await recited.list_unequal_answers(url, CASES, 12) == []
        if lab.release == NEWEST:
            assert node.get_proof("serve") == PROVEN
            assert await recited.list_unequal_answers(url, recited.AGENT_CASES, 12) == []
            await assert_other_weights_are_refused(url)


def test_the_relay_knows_every_route_and_sampling_parameter(lab):
    vllm_interface.assert_is_known(lab.python)


async def assert_other_weights_are_refused(url):
    ticket = marks.create_ticket(b',[0,[[1]],[0,0],""]')
    async with open_client() as http:
        for path, body in recited.WITH_TOOLS.items():
            async with http.post(url + path, json={**body, "stream": True, marks.ARGUMENTS: ticket}) as answer:
                blocks = (await answer.read()).split(b"\n\n")
            assert blocks[:2] == [b": yr1 begin serve", b": yr1 refuse the model's weights have changed"], path
