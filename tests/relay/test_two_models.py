"""An ordinary model beside one with prefill and decode, behind `kind: relay`."""

import asyncio
import json
import os
import signal
from collections import Counter

import pytest
from aiohttp import web

from tests.support.cluster_file import free_everywhere
from tests.support.relay import create_settings, create_state, open_client, read_stream, relay_before
from tests.support.relayed_node import STAGES, build_fake_stage, relayed
from tests.support.revisions import apply_changes, run_command
from tests.support.stage_ranks import running_ranks
from tests.support.waiting import scale, until
from yrnode.fake_vllm.other_tasks import VECTOR_LENGTH
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand
from yrnode.relay.failure_cause import ClusterHealth
from yrnode.relay.state_updates import StateUpdates

ROUTES = {"models": {"d": ["m"], "s": ["small"]}, "prefill_groups": {"d": ["p"]}, "has_stages": True}


def list_backends(*groups):
    return [{"url": f"http://{group}:{port}", "group": group} for group in groups for port in (1, 2, 3)]


@pytest.fixture
def balancer():
    balancer = Balancer(create_settings("", ""))
    balancer.update(create_state(backends=list_backends("s"), stage_backends=list_backends("p", "d"), **ROUTES))
    return balancer


@pytest.mark.parametrize(
    ("path", "model", "expected"),
    [
        ("/v1/chat/completions", "m", ("p", "d")),
        ("/v1/chat/completions", "", ("p", "d")),
        ("/v1/messages", "m", ("p", "d")),
        ("/v1/embeddings", "m", ("p", "d")),
        ("/tokenize", "m", (None, "d")),
        ("/v1/chat/completions", "small", (None, "s")),
        ("/v1/messages", "small", (None, "s")),
        ("/v1/embeddings", "small", (None, "s")),
        ("/tokenize", "small", (None, "s")),
    ],
)
def test_the_model_decides_whether_a_request_passes_prefill(balancer, path, model, expected):
    target = balancer.choose(Demand("POST", path, model), Access())
    assert (target.prefill and target.prefill.group, target.group) == expected


def test_a_conversation_with_the_ordinary_model_keeps_its_rank(balancer):
    demand = Demand("POST", "/v1/messages", "small", b"one", size=500_000)
    first = balancer.choose(demand, Access())
    balancer.record_prompt(demand, first)
    with balancer.count_load(first):
        assert balancer.choose(demand, Access()) == first


@pytest.mark.parametrize(("faulty", "expected"), [(["p", "d"], "SERVING"), (["p", "d", "s"], "IMPAIRED")])
def test_the_fault_of_another_model_explains_no_error(faulty, expected):
    updates = StateUpdates()
    updates.update(create_state(groups=["p", "d", "s"], faulty_groups=faulty, **ROUTES))
    assert updates.get_health("m") is ClusterHealth.IMPAIRED
    assert updates.get_health("small") is ClusterHealth[expected]


@pytest.mark.parametrize(("failed", "healthy"), [("m", "small"), ("small", "m")])
@pytest.mark.parametrize(
    ("limits", "code", "held"),
    [({"max_waiting": 3}, "too_many_waiting", 3), ({"max_bytes": 8000, "max_body": 1000}, "too_many_bytes", 6)],
)
async def test_the_held_requests_of_one_model_leave_room_for_the_other(tmp_path, failed, healthy, limits, code, held):
    async def answer(_):
        return web.json_response({})

    async def post(model):
        body = json.dumps({"model": model, "prompt": "a"}).ljust(1000)
        headers = {"Content-Type": "application/json"}
        async with relay.http.post(f"{relay.url}/v1/completions", data=body, headers=headers) as response:
            return (await response.json()).get("error", {}).get("code", response.status)

    async def serve(*models):
        stages = [{"url": rank.url, "group": group} for rank, group in zip(ranks, "pd", strict=True) if "m" in models]
        ordinary = [{"url": relay.upstream_url, "group": "s"}] if "small" in models else []
        groups = [backend["group"] for backend in stages + ordinary]
        await relay.publish(backends=ordinary, stage_backends=stages, groups=groups, **ROUTES)

    async def count_waiting():
        return (await relay.read_counts()).waiting

    async with (
        running_ranks(tmp_path, "p", "d") as ranks,
        relay_before(answer, router_url="", sends_tickets=False, **limits) as relay,
    ):
        await serve(healthy)
        requests = [asyncio.create_task(post(failed)) for _ in range(20)]
        await until(lambda: sum(request.done() for request in requests) == 20 - held)
        assert await asyncio.wait_for(post(healthy), scale(30)) == 200

        # The other model can still wait through a fault of its own.
        await serve()
        other = asyncio.create_task(post(healthy))

        async def has_arrived():
            return other.done() or await count_waiting() == held + 1

        await until(has_arrived)
        await serve(failed, healthy)
        assert await other == 200
        assert Counter(await asyncio.gather(*requests)) == {200: held, code: 20 - held}


COUNTED = 200, " 4, 5, 6,"


def build_ordinary_group(model, device, **args):
    return {"ranks": {"n0": 1}, "devices": {"n0": [device]}, "port": free_everywhere(1), "model": model, "args": args}


async def complete(http, url, model):
    answer = await read_stream(http, url, {"model": model, "prompt": "1, 2, 3,", "max_tokens": 3})
    return answer.status, answer.parts["text"]


async def assert_all_apis_work(http, url):
    async def post(path, **body):
        async with http.post(url + path, json=body) as response:
            return response.status, await response.json()

    async with http.get(f"{url}/v1/models") as response:
        assert [card["id"] for card in (await response.json())["data"]] == ["tiny", "small", "embed"]
    assert await complete(http, url, "tiny") == await complete(http, url, "small") == COUNTED
    status, embeddings = await post("/v1/embeddings", model="embed", input="a text")
    assert (status, len(embeddings["data"][0]["embedding"])) == (200, VECTOR_LENGTH)
    status, completion = await post("/v1/completions", prompt="1, 2, 3,", max_tokens=3)
    assert (status, completion["model"]) == (200, "tiny")
    status, refusal = await post("/v1/completions", model="other", prompt="a")
    assert (status, refusal["error"]["message"].partition(": ")[2]) == (404, "tiny, small, embed")


@pytest.mark.long
async def test_models_are_added_and_fail_without_touching_the_others():
    def list_restarted():
        return {name for name, pid in node.pids().items() if pids.get(name, pid) != pid}

    def read_outage():
        service = node.status()["service"]
        return service["state"] == "not-serving" and list(service["parts"])

    stages = {"prefill": build_fake_stage("producer", {}), "decode": build_fake_stage("consumer", {})}
    with relayed(stages, STAGES) as node:
        node.wait_for_state(seconds=60)
        pids = node.pids()
        added = {
            "groups.small": build_ordinary_group("small", 2),
            "groups.embed": build_ordinary_group("embed", 3, runner="pooling"),
            "router.groups": ["small", "embed"],
        }
        assert "OUTAGE" not in apply_changes(node, added, "--rollout")
        node.wait_for_state(seconds=60)
        assert not list_restarted()
        assert "completion through the router: ok" in node.cli("verify").stdout
        node.wait(
            "the test of the other models", lambda: node.component("router")["checks"]["models"]["status"] == "ok"
        )
        url = node.url
        async with open_client() as http:
            await assert_all_apis_work(http, url)
            for group, failed, healthy in (("prefill", "tiny", "small"), ("small", "small", "tiny")):
                pids = node.pids()
                run_command(node, "stop", group)
                held = asyncio.create_task(complete(http, url, failed))
                await until(lambda: node.read_counts()["waiting"] == 1)
                assert await asyncio.wait_for(complete(http, url, healthy), scale(30)) == COUNTED
                async with http.get(f"{url}/health") as response:
                    assert response.status == 200
                assert not held.done()
                run_command(node, "start", group)
                assert await held == COUNTED
                node.wait_for_state(seconds=60)
                assert list_restarted() == {f"rank/{group}/0"}

            for group, failed, healthy in (("decode", "tiny", "small"), ("small", "small", "tiny")):
                pids = node.pids()
                os.kill(pids[f"rank/{group}/0"], signal.SIGKILL)
                assert node.wait("the outage", read_outage) == [group]
                assert (
                    await asyncio.gather(complete(http, url, healthy), complete(http, url, failed)) == [COUNTED] * 2
                )
                node.wait_for_state(seconds=60)
                assert list_restarted() == {f"rank/{group}/0"}
        assert node.read_counts()["lost"] == 0
        assert not node.find_events("remedy-started")
