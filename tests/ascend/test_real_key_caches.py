"""Each API key has a prefix cache of its own in real ranks. A hit of the same key is the control for each miss."""

import json
import subprocess
import time
from functools import partial

import pytest

from tests.ascend.real_stages import running_stages
from tests.support.ascend import RANK_ENV, ROOT, build_env
from tests.support.ascend_cluster import READY_S, build_group
from tests.support.block_cluster import BLOCK_TOKENS, create_text
from tests.support.relay import open_client
from tests.support.relayed_node import relayed
from tests.support.revisions import apply_changes
from tests.support.stage_faults import CHECKS
from tests.support.streams import RESPONSES, TEXT
from tests.support.text_client import APIS, TextClient, build_body
from tests.support.waiting import scale, until
from yrnode.node.ranks import key_caches

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
FIRST, SECOND = KEYS = ["key-of-the-first-team", "key-of-the-second-team"]
PREFILL_KEY = "key-of-prefill"
LOCAL, EXTERNAL = "prefix_cache_hits_total", "external_prefix_cache_hits_total"


def connect(http, url, key):
    return TextClient(http, url, {"headers": {"Authorization": f"Bearer {key}"}})


def list_requests():
    """Return a path and a body for each way to fill the cache. Each has a new prompt."""
    requests = [(path, build_body(path, create_text(3.5), 2, stream=on)) for path in APIS for on in (False, True)]
    tokens = {"token_ids": list(create_text(3.5).encode()), "sampling_params": {"max_tokens": 2}}
    return [
        *requests,
        ("/invocations", build_body(TEXT, create_text(3.5), 2)),
        ("/inference/v1/generate", {"model": "tiny", **tokens}),
    ]


async def hits(rank, client, path, body, metric=LOCAL):
    """Send a request, and return whether the rank has found its prompt in a cache."""
    before = await rank.read_metric(metric)
    async with client.post(path, body) as response:
        assert response.status == 200, await response.text()
        await response.read()
    return await rank.read_metric(metric) - before >= 2 * BLOCK_TOKENS


async def test_no_key_finds_the_prompt_of_another(lab):
    env = RANK_ENV | lab.quick_env | {"VLLM_ENABLE_RESPONSES_API_STORE": "1", "VLLM_SERVER_DEV_MODE": "1"}
    group = build_group(lab, {}, args={"api-key": KEYS}, env=env)
    programs = {"vllm": lab.vllm, "python": lab.python}
    # `apply` takes a file with a secret only if etcd has certificates.
    with relayed({"serve": group}, programs=programs, checks=CHECKS, network={"trusted": False}) as node:
        node.wait_ready(READY_S)
        async with open_client() as http:
            relay, direct = (
                {key: connect(http, url, key) for key in KEYS} for url in (node.url, node.get_rank_url("serve"))
            )
            rank = direct[FIRST]
            for writer, reader in ((relay, direct), (direct, relay)):
                for path, body in list_requests():
                    clients = (writer[FIRST], reader[FIRST], writer[SECOND], reader[SECOND])
                    assert [await hits(rank, each, path, body) for each in clients] == [False, True] * 2, path

            for path in APIS:
                body = build_body(path, create_text(3.5), 2)
                turns = ((FIRST, "x"), (FIRST, "x"), (FIRST, "y"), (FIRST, None), (SECOND, "x"))
                found = [await hits(rank, relay[key], path, body | {"cache_salt": salt}) for key, salt in turns]
                assert found == [False, True, False, False, False], path

            await assert_that_a_stored_response_is_private(relay[FIRST], [*relay.values(), *direct.values()])
            assert node.status()["problems"] == []

            pids = node.pids()
            assert "takes effect now" in apply_changes(node, {"share_prefix_cache": True})
            time.sleep(scale(3 * key_caches.PERIOD_S))
            for path, body in list_requests():
                clients = (relay[FIRST], relay[SECOND], direct[SECOND])
                assert [await hits(rank, each, path, body) for each in clients] == [False, True, True], path
            assert node.pids() == pids


def test_no_key_gets_the_image_of_another_by_its_uuid(lab, tmp_path):
    env = build_env() | RANK_ENV | lab.quick_env | {"PYTHONPATH": str(ROOT)}
    words = [lab.python, ROOT / "tests/ascend/media_ids.py", lab.get_model("dense"), tmp_path / "model"]
    output = subprocess.check_output(words, cwd=tmp_path, env=env, text=True, timeout=scale(300))
    control, separated = json.loads(output.splitlines()[-1])
    assert list(control.values()) == [[True, True]] * 6
    assert separated == {name: [False, True] for name in control}


async def assert_that_a_stored_response_is_private(writer, readers):
    """`readers`: by turns with the writer's key and with another one."""
    async with writer.post(RESPONSES, build_body(RESPONSES, "Hello", 2, store=True)) as response:
        stored = (await response.json())["id"]
    for reader, status in zip(readers, (200, 404, 200, 404), strict=True):
        async with reader.http.get(f"{reader.url}{RESPONSES}/{stored}", **reader.options) as response:
            assert response.status == status
        async with reader.post(RESPONSES, build_body(RESPONSES, "More", 2, previous_response_id=stored)) as response:
            assert response.status == status


@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.releases("0.23.0.post1")
async def test_both_stages_and_the_external_cache_separate_keys(lab, tmp_path):
    """Prefill has another key than the clients."""
    keys = {"prefill": {"api-key": PREFILL_KEY}, "decode": {"api-key": KEYS}}
    env = {"VLLM_SERVER_DEV_MODE": "1"}
    with running_stages(lab, tmp_path, has_store=True, env=env, **keys) as node:
        async with open_client() as http:
            await assert_that_stages_separate(node, http)


async def assert_that_stages_separate(node, http):
    """A wrong block makes the response "X"."""
    prefill = connect(http, node.get_rank_url("prefill"), PREFILL_KEY)
    decode = connect(http, node.get_rank_url("decode"), FIRST)
    counters = {"prefill": (prefill, LOCAL), "decode": (decode, LOCAL), "store": (prefill, EXTERNAL)}

    async def list_hits(key, path, body):
        before = {name: await rank.read_metric(metric) for name, (rank, metric) in counters.items()}
        reply = await connect(http, node.url, key).send(path, body)
        assert (reply.error, reply.texts[0]) == ("", "aaaa"), path
        after = {name: await rank.read_metric(metric) for name, (rank, metric) in counters.items()}
        return {name for name in counters if after[name] - before[name] >= 2 * BLOCK_TOKENS}

    async def empty_local_caches():
        for rank in (prefill, decode):
            async with rank.post("/reset_prefix_cache", {}) as response:
                assert response.status == 200

    async def hits_in_store(key, path, body):
        await empty_local_caches()
        return "store" in await list_hits(key, path, body)

    for path in APIS:
        body = build_body(path, create_text(3.5), 4)
        assert await list_hits(FIRST, path, body) == set(), path
        assert await list_hits(FIRST, path, body) == {"prefill", "decode"}, path
        await until(partial(hits_in_store, FIRST, path, body))
        assert await list_hits(SECOND, path, body) == set(), path
