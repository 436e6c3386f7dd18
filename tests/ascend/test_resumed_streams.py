"""Streams of real vllm-ascend continue after a cut. The lab's worker recites their answers."""

import asyncio
import json

import pytest

from tests.support import recited
from tests.support.ascend import RANK_ENV, STANDBY_ENV
from tests.support.ascend_cluster import build_group
from tests.support.ascend_releases import NEWEST
from tests.support.ports import allocate_ports
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import relayed, send_deadly_among_streams
from tests.support.waiting import until
from yrnode.relay.rank import marks

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200)]
CASES = ("tools", "text", "stop", "length", "schema")
RANK = "rank/serve/0"
PROVEN = "an interrupted test stream was resumed"


def reciting(lab, **keys):
    env = {**RANK_ENV, **lab.quick_env, "ASCEND_LAB_ANSWERS": json.dumps(recited.ANSWERS)}
    if lab.release == "0.18.0":
        # Its parsers lose text of an unbroken stream too, if a busy API server takes two steps at once.
        env["ASCEND_LAB_STEP_SECONDS"] = "0.2"
    return build_group(lab, {}, args=recited.PARSERS, env=env, **keys)


def list_programs(lab):
    return {"vllm": str(lab.vllm), "python": str(lab.python)}


async def test_a_cut_after_any_event_changes_nothing(lab):
    with relayed({"serve": reciting(lab)}, programs=list_programs(lab)) as node:
        node.wait_for_state()
        url = node.get_rank_url("serve")
        assert node.get_proof("serve").startswith(PROVEN)
        assert await recited.list_unequal_answers(url, CASES, 12) == []
        if lab.release == NEWEST:
            assert node.get_proof("serve") == PROVEN
            assert await recited.list_unequal_answers(url, recited.AGENT_CASES, 12) == []
            await assert_other_weights_are_refused(url)


async def assert_other_weights_are_refused(url):
    ticket = marks.create_ticket(b',[0,[[1]],[0,0],""]')
    async with open_client() as http:
        for path, body in recited.WITH_TOOLS.items():
            async with http.post(url + path, json={**body, "stream": True, marks.ARGUMENTS: ticket}) as answer:
                blocks = (await answer.read()).split(b"\n\n")
            assert blocks[:2] == [b": yr1 begin serve", b": yr1 refuse the model's weights have changed"], path


@pytest.mark.releases("0.26.0rc1", "0.35.0rc1")
async def test_the_same_with_prefill_and_decode_behind_the_sample_proxy(lab, tmp_path):
    groups = {
        name: reciting(lab, role=role, kv_connector={"mooncake": {"kv_port": allocate_ports(4)}})
        for name, role in (("prefill", "producer"), ("decode", "consumer"))
    }
    (tmp_path / "prompt").write_text("raise")
    groups["decode"]["env"]["ASCEND_LAB_FAULTS"] = str(tmp_path)
    router = {"script": str(lab.proxy), "prefill": "prefill", "decode": "decode"}
    with relayed(groups, router, list_programs(lab)) as node:
        node.wait_for_state()
        node.wait("the proof", lambda: node.get_proof("decode") == PROVEN)
        proxy = node.component("router")["checks"]["health"]["detail"].partition("/health")[0]
        assert await recited.list_unequal_answers(proxy, CASES, 12) == []
        assert node.status()["groups"]["decode"]["generation"] == 1


@pytest.mark.one_release
async def test_a_deadly_request_crashes_two_engines(lab):
    with relayed({"serve": reciting(lab)}, programs=list_programs(lab)) as node:
        node.wait_for_state()
        ordinary = {"model": "tiny", "prompt": "Hello", "max_tokens": 300}
        await send_deadly_among_streams(node, {**ordinary, "prompt": "!!!!"}, ordinary)


@pytest.mark.one_release
async def test_a_drain_at_its_limit_moves_the_requests_to_a_standby(lab):
    group = reciting(lab, standby=True)
    group["args"]["shutdown-timeout"] = 1
    group["env"] |= STANDBY_ENV
    request = {"model": "tiny", "prompt": "Hello", "max_tokens": 800}
    with relayed({"serve": group}, programs=list_programs(lab)) as node:
        node.wait_for_state()
        node.wait("the standby", lambda: (node.component(RANK).get("standby") or {}).get("state") == "waiting", 600)
        standby = node.component(RANK)["standby"]["pid"]
        async with open_client() as http:
            events = []
            whole = asyncio.ensure_future(http.post(f"{node.url}/v1/completions", json=request))
            stream = asyncio.create_task(read_stream(http, node.url, request, events.append))
            await until(lambda: events)
            await asyncio.to_thread(node.cli, "restart", "serve", "--drain", "1s", "--yes")
            assert (await stream).parts["text"] == (await (await whole).json())["choices"][0]["text"] == "a" * 800
        node.wait("the counts", lambda: [node.read_counts()[key] for key in ("delayed", "resumed")] == [1, 1])
        assert (node.pids()[RANK], node.get_proof("serve")) == (standby, PROVEN)
        assert await recited.list_unequal_answers(node.get_rank_url("serve"), ["schema"], 12) == []
