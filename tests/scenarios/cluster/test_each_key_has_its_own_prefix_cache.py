"""Prefix caches by key, with real daemons and routers and the fake vLLM. A hit of the same key is each control."""

import json
import os
import signal
import uuid

import pytest

from tests.support.cluster_file import DEFAULT_SECURITY, RARE_TESTS, REMOVED
from tests.support.relay import open_client, read_stream
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import VLLM_ROUTER, connect_stages, running, split, two_replicas
from tests.support.streams import CHAT, TEXT
from tests.support.text_client import APIS, TextClient, build_body
from tests.support.waiting import until
from tests.upgrade.upgraded_node import list_pending

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
KEYS = ["key-of-the-first-team", "key-of-the-second-team"]
HITS = "prefix_cache_hits_total"
QUIET = {"checks": RARE_TESTS}
"""The daemon's own test requests would count as hits."""


def create_body(path, tokens=2):
    return build_body(path, " ".join(uuid.uuid4().hex[:6] for _ in range(600)), tokens, model="demo")


def connect(http, url, key):
    return TextClient(http, url, {"headers": {"Authorization": f"Bearer {key}"}})


def connect_rank(http, node, group):
    detail = node.component(f"rank/{group}/0")["checks"]["health"]["detail"]
    return TextClient(http, detail.partition("/health")[0])


async def list_hits(rank, url, keys, path, body=None):
    """Send one prompt with each key, and return for each whether the rank has had it cached."""
    body = body or create_body(path)
    found = []
    for key in keys:
        before = await rank.read_metric(HITS)
        assert not (await connect(rank.http, url, key).send(path, body)).error
        found.append(await rank.read_metric(HITS) - before > 256)
    return found


def add_key(node, name):
    return json.loads(node.cli("keys", "add", name, "-o", "json").stdout)


def list_sharing(node):
    return {each["component"] for each in node.status()["problems"] if each["kind"] == "shared-cache"}


async def test_the_keys_of_a_list_need_no_relay():
    changes = {"router": REMOVED, "groups.green": REMOVED, "groups.blue.args.api-key": KEYS}
    with running(two_replicas().changed(changes | QUIET | DEFAULT_SECURITY)) as node:
        async with open_client() as http:
            rank = connect_rank(http, node, "blue")
            for path in APIS:
                assert await list_hits(rank, rank.url, KEYS * 2, path) == [False, False, True, True]
            pids = node.pids()
            apply_changes(node, {"share_prefix_cache": True})

            async def is_shared():
                return await list_hits(rank, rank.url, KEYS, TEXT) == [False, True]

            await until(is_shared)
        assert (node.pids(), list_pending(node), list_sharing(node)) == (pids, [], set())


@pytest.mark.parametrize(
    "kind",
    ["relay", "ascend-proxy", pytest.param("vllm-router", marks=pytest.mark.skipif(not VLLM_ROUTER, reason="none"))],
)
async def test_named_keys_and_the_single_key_share_nothing_in_prefill(kind):
    with running(connect_stages(split({"api-key": KEYS[0]}, kind=kind)).changed(QUIET)) as node:
        node.wait("the service", lambda: node.status()["service"]["state"] == "serving")
        added = [add_key(node, name) for name in "ab"]
        assert [each["warnings"] for each in added] == [[], []]
        keys = [KEYS[0], *(each["key"] for each in added)]
        async with open_client() as http:
            prefill = connect_rank(http, node, "p")
            for path in APIS if kind == "relay" else (TEXT, CHAT):
                assert await list_hits(prefill, node.router, keys * 2, path) == [False] * 3 + [True] * 3


async def test_a_resumed_stream_stays_in_the_cache_of_its_key():
    changes = {f"groups.{name}.args.api-key": KEYS[0] for name in ("blue", "green")}
    with running(two_replicas(kind="relay").changed(changes | QUIET)) as node:
        key = add_key(node, "a")["key"]
        run_command(node, "stop", "green")
        pid = node.pids()["rank/blue/0"]
        body = create_body(TEXT, 40) | {"ignore_eos": True}

        def kill_rank(events):
            if events == 5:
                os.kill(pid, signal.SIGKILL)

        async with open_client() as http:
            stream = await read_stream(http, node.router, body, kill_rank, headers={"x-api-key": key})
            assert (stream.error, stream.usage[1]) == (None, 40)
            assert node.pids()["rank/blue/0"] != pid
            rank = connect_rank(http, node, "blue")
            assert await list_hits(rank, node.router, (KEYS[0], key), TEXT, body | {"max_tokens": 1}) == [False, True]
