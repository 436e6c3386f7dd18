"""Behind a relay, the circuit breaker of vllm-router is off, so one client's bad requests block no other client."""

import asyncio

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import FAKE, relayed
from tests.support.routed_node import VLLM_ROUTER
from yrnode.fake_vllm.completions import ERROR_MARK

FLAG = "--disable-circuit-breaker"
REQUEST = {"model": "tiny", "prompt": "an ordinary prompt", "max_tokens": 10}
BAD_REQUESTS = [{**REQUEST, "prompt": f"{ERROR_MARK} {number}"} for number in range(24)]
REPLICAS = {"blue": FAKE, "green": FAKE}


@pytest.mark.parametrize(
    ("settings", "has_flag"),
    [
        ({}, True),
        ({"router.kind": "ascend-proxy", "router.script": "/proxy.py"}, False),
        ({"router.args.disable-circuit-breaker": True}, True),
        ({"router.args.disable-circuit-breaker": False}, False),
        ({"router.args.cb-failure-threshold": 100}, False),
        ({"router.args.cb_timeout_duration_secs": 5}, False),
    ],
)
def test_the_breaker_is_off_behind_a_relay_unless_the_file_configures_it(settings, has_flag):
    spec = TwoRevisions({}, settings).state.components["router"].spec
    assert spec.argv.count(FLAG) == has_flag


@pytest.fixture(scope="module")
def node():
    with relayed(REPLICAS, {"kind": "vllm-router", "args": {"policy": "round_robin"}}) as node:
        node.wait_for_state()
        yield node


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
async def test_bad_requests_get_their_errors_and_restart_nothing(node):
    """Each replica gets both kinds of request. The next test has replicas that get only bad ones."""
    url, pids = node.url, node.pids()
    async with open_client() as http:
        whole = await read_stream(http, url, REQUEST)
        assert not whole.error
        bad = asyncio.gather(*(read_stream(http, url, body) for body in BAD_REQUESTS))
        while not bad.done():
            assert await read_stream(http, url, REQUEST) == whole
            assert node.status()["service"]["state"] == "serving"
            assert node.pids() == pids
    assert [ERROR_MARK in answer.error["message"] for answer in bad.result()] == [True] * len(BAD_REQUESTS)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
async def test_bad_requests_alone_make_no_replica_unhealthy(node):
    async with open_client() as http:
        answers = await asyncio.gather(*(read_stream(http, node.url, body) for body in BAD_REQUESTS))
    assert all(answer.error for answer in answers)
    assert node.find_events("unhealthy") == []
